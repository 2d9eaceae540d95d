"""Calls the ports that `calls.py` names, in the way that it asks for."""
import select
import socket
import threading

from common import NAME, rest_of, tell


def obey(orders: socket.socket) -> None:
    how, _, port = orders.recv(99).decode().partition(" ")
    if how == "datagram":
        with socket.socket(type=socket.SOCK_DGRAM) as one:
            one.connect(("127.0.0.9", int(port)))
            one.send(b"question")
            orders.sendall(one.recv(99))
    elif how:
        one = socket.create_connection((NAME, int(port)))
        one.sendall(b"hello" if how == "plain" else b"")
        orders.sendall(b".")
        if how == "urgent":
            select.select([], [], [one])
            one.sendall(one.recv(1, socket.MSG_OOB) + rest_of(one))
        one.close()
    orders.close()


listener = socket.create_server((NAME, 7301))
tell("serves")
while True:
    threading.Thread(target=obey, args=[listener.accept()[0]]).start()
