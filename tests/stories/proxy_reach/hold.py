"""`hold.py ADDRESS:PORT STOP_FILE` keeps eight connections to `lab-tool serve` busy until the file exists.

It prints `ready` once they are open, and fails at the first request without an answer.
"""

import os
import socket
import sys
import time

address, port = sys.argv[1].split(":")
connections = [socket.create_connection((address, int(port)), timeout=30) for _ in range(8)]


def ask_all() -> None:
    for connection in connections:
        connection.sendall(b"WHO\n")
        assert connection.recv(200), "the server has closed the connection"


ask_all()
print("ready", flush=True)
while not os.path.exists(sys.argv[2]):
    time.sleep(0.5)
    ask_all()
ask_all()
