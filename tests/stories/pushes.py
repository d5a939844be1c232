"""UDP flows in which only the server sends, for longer than the idle timeout.

    pushes.py serve PORT
    pushes.py listen PORT ADDRESS...    fails if a flow has another server afterwards
"""

import os
import socket
import sys
import threading
import time

PUSHES, GAP = 14, 0.2


def serve(port):
    server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    server.bind(("::", port))
    name = os.urandom(8)

    def push(client):
        for _ in range(PUSHES):
            time.sleep(GAP)
            server.sendto(name, client)

    while True:
        request, client = server.recvfrom(16)
        if request == b"push":
            threading.Thread(target=push, args=(client,), daemon=True).start()
        else:
            server.sendto(name, client)


def listen(port, addresses):
    flows = []
    # A flow that has timed out takes the next turn. Three flows on two servers would then all change theirs.
    for address in addresses * 3:
        flow = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
        flow.settimeout(5)
        flow.connect((address, port))
        flow.send(b"push")
        flows.append(flow)
    servers = [{flow.recv(16) for _ in range(PUSHES)} for flow in flows]
    for flow, server in zip(flows, servers):
        flow.send(b"who")
        assert {flow.recv(16)} == server, f"the flow to {flow.getpeername()} has moved"


if sys.argv[1] == "serve":
    serve(int(sys.argv[2]))
else:
    listen(int(sys.argv[2]), sys.argv[3:])
