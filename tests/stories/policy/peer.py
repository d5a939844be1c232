"""The servers and clients of the story `policy`: `serve`, `probe KIND,ADDRESS,PORT,SECONDS...` or `wait ADDRESS`."""

import json
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event, Thread

PORTS = (80, 81)
waiting: list[socket.socket] = []


def echo_streams(server: socket.socket) -> None:
    while True:
        Thread(target=echo_stream, args=(server.accept()[0],)).start()


def echo_stream(stream: socket.socket) -> None:
    with suppress(OSError), stream:
        while data := stream.recv(100):
            if data == b"wait":
                waiting.append(stream)
            stream.sendall(data)


def echo_datagrams(server: socket.socket) -> None:
    while True:
        data, client = server.recvfrom(10_000)
        for stream in waiting if data == b"news" else []:
            with suppress(OSError):
                stream.sendall(data)
        server.sendto(data, client)


def serve() -> None:
    """A probe of the kind `news` makes the server speak first to the clients of `wait`."""
    for port in PORTS:
        for kind in ("tcp", "udp", "sctp"):
            if server := open_socket(kind, socket.AF_INET6):
                server.bind(("::", port))
                if kind != "udp":
                    server.listen(500)
                Thread(target=echo_datagrams if kind == "udp" else echo_streams, args=(server,)).start()
    print("ready", flush=True)
    Event().wait()


def open_socket(kind: str, family: int) -> socket.socket | None:
    """None: the kernel lacks SCTP."""
    if kind != "sctp":
        return socket.socket(family, socket.SOCK_STREAM if kind == "tcp" else socket.SOCK_DGRAM)
    try:
        return socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_SCTP)
    except OSError:
        return None


def probe(text: str) -> str:
    kind, address, port, seconds = text.split(",")
    client = open_socket(kind, socket.AF_INET6 if ":" in address else socket.AF_INET)
    if not client:
        return "unsupported"
    data = kind.encode() * (500 if kind == "fragments" else 1)
    with client:
        client.settimeout(float(seconds))
        try:
            client.connect((address, int(port)))
            client.send(data)
            return "passes" if client.recv(10_000) == data else "wrong"
        except TimeoutError:
            return "dropped"
        except ConnectionRefusedError:
            return "refused"


def wait(address: str) -> None:
    stream = socket.create_connection((address, 81))
    stream.sendall(b"wait")
    while data := stream.recv(4):
        print(data.decode(), flush=True)


if sys.argv[1] == "serve":
    serve()
elif sys.argv[1] == "wait":
    wait(sys.argv[2])
else:
    print(json.dumps(list(ThreadPoolExecutor(100).map(probe, sys.argv[2:]))))
