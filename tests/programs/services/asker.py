"""Asks for a page on one connection until the file `quiet` is there, says so in the file `silent`, and keeps the connection."""

import http.client
import os
import sys
import time

connection = http.client.HTTPConnection(sys.argv[1])
while not os.path.exists("quiet"):
    connection.request("GET", "/from-the-client")
    connection.getresponse().read()
    time.sleep(0.005)
open("silent", "w").close()
time.sleep(600)
