"""Listens on $PORT, and appends its start's name to the file `beats` all the time. Two at one time would take turns there."""

import os
import secrets
import socket
import time

listener = socket.create_server(("", int(os.environ["PORT"])), backlog=4096)
beats, line = os.open("beats", os.O_WRONLY | os.O_CREAT | os.O_APPEND), f"{secrets.token_hex(4)}\n".encode()
while True:
    os.write(beats, line)
    time.sleep(0.005)
