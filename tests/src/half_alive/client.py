"""Fetches a few full packets from each target again and again, and prints the start of every failed try.

The arguments are PAUSE TIMEOUT HOST:PORT..., with both times in seconds.
A HOST that is no address is looked up at 127.0.0.11 before each try.
"""

import random
import socket
import sys
import threading
import time

SIZE = 4000
PAUSE = float(sys.argv[1])
TIMEOUT = float(sys.argv[2])
A_RECORD = b"\0\1\0\1"


def resolve(name: str) -> str:
    if name[0].isdigit():
        return name
    query = b"\0\1\1\0\0\1" + bytes(6) + bytes([len(name)]) + name.encode() + b"\0" + A_RECORD
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.settimeout(TIMEOUT)
        server.sendto(query, ("127.0.0.11", 53))
        answer = server.recv(512)
    records, count = answer[len(query):], answer[7]
    if count == 0:
        raise OSError("no address")
    end = len(records) // count * random.randint(1, count)
    return socket.inet_ntoa(records[end - 4:end])


def fetch(target: str, started: float) -> None:
    host, port = target.split(":")
    try:
        with socket.create_connection((resolve(host), int(port)), TIMEOUT) as server:
            server.sendall(f"SOURCE {SIZE} 0\n".encode())
            if len(server.makefile("rb").read(SIZE)) < SIZE:
                raise OSError("cut short")
    except OSError as error:
        print(f"{started:.2f} {target} {error}\n", end="", flush=True)


def main() -> None:
    began = time.monotonic()
    print("ready", flush=True)
    while True:
        for target in sys.argv[3:]:
            threading.Thread(target=fetch, args=(target, time.monotonic() - began)).start()
        time.sleep(PAUSE)


main()
