"""Both ends of flows that leave from a chosen port.

    peer.py serve NAME PORT...            answers with its name and the client's port, and echoes the rest
    peer.py call FROM PORT ADDRESS...     checks that every kind of reply returns to the port FROM
    peer.py ask FROM PORT ADDRESS         prints the name of whoever answers a datagram
"""
import socket
import sys
import threading

WAIT = 5
CLOSED_PORT = 9
# The second needs fragments in both directions. Its first try may only teach the peer the path's MTU.
DATAGRAM_SIZES = (10, 4000)
STREAM_SIZE = 100_000


def bind(family: socket.AddressFamily, kind: socket.SocketKind, port: int) -> socket.socket:
    bound = socket.socket(family, kind)
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    bound.bind(("", port))
    return bound


def connect(kind: socket.SocketKind, own_port: int, address: str, port: int) -> socket.socket:
    client = bind(socket.AF_INET6 if ":" in address else socket.AF_INET, kind, own_port)
    client.settimeout(WAIT)
    client.connect((address, port))
    return client


def serve_datagrams(name: str, server: socket.socket) -> None:
    while True:
        data, client = server.recvfrom(65536)
        server.sendto(f"{name} {client[1]} ".encode() + data, client)


def serve_streams(name: str, server: socket.socket) -> None:
    while True:
        connection, client = server.accept()
        with connection:
            connection.sendall(f"{name} {client[1]} ".encode() + bytes(STREAM_SIZE))


def serve(name: str, ports: list[int]) -> None:
    for port in ports:
        datagrams = bind(socket.AF_INET6, socket.SOCK_DGRAM, port)
        streams = bind(socket.AF_INET6, socket.SOCK_STREAM, port)
        streams.listen()
        threading.Thread(target=serve_datagrams, args=(name, datagrams)).start()
        threading.Thread(target=serve_streams, args=(name, streams)).start()
    print("ready", flush=True)


def check_reply(reply: bytes, own_port: int, size: int) -> None:
    _, seen_port, data = reply.split(b" ", 2)
    assert int(seen_port) == own_port, f"the host has changed the port to {seen_port!r}, so nothing collides"
    assert len(data) == size, f"{len(data)} of {size} bytes"


def call_by_udp(own_port: int, address: str, port: int) -> None:
    with connect(socket.SOCK_DGRAM, own_port, address, port) as client:
        for size in DATAGRAM_SIZES:
            client.send(bytes(size))
            try:
                reply = client.recv(65536)
            except TimeoutError:
                if size == DATAGRAM_SIZES[0]:
                    raise
                client.send(bytes(size))
                reply = client.recv(65536)
            check_reply(reply, own_port, size)


def call_closed_port(own_port: int, address: str, _: int) -> None:
    with connect(socket.SOCK_DGRAM, own_port, address, CLOSED_PORT) as client:
        client.send(b"?")
        try:
            client.recv(1)
        except ConnectionRefusedError:
            return
    raise AssertionError("a closed port has answered")


def call_by_tcp(own_port: int, address: str, port: int) -> None:
    with connect(socket.SOCK_STREAM, own_port, address, port) as client:
        check_reply(client.makefile("rb").read(), own_port, STREAM_SIZE)


def call(own_port: int, port: int, addresses: list[str]) -> str | None:
    failures = []
    for address in addresses:
        for check in call_by_udp, call_closed_port, call_by_tcp:
            try:
                check(own_port, address, port)
            except (AssertionError, OSError) as error:
                failures.append(f"{check.__name__} from port {own_port} to {address}: {error!r}")
    return "\n".join(failures) or None


def ask(own_port: int, port: int, address: str) -> None:
    with connect(socket.SOCK_DGRAM, own_port, address, port) as client:
        client.settimeout(1)
        client.send(b"?")
        print(client.recv(65536).split()[0].decode())


match sys.argv[1:]:
    case ["serve", name, *ports]:
        serve(name, [int(port) for port in ports])
    case ["call", own_port, port, *addresses]:
        sys.exit(call(int(own_port), int(port), addresses))
    case ["ask", own_port, port, address]:
        ask(int(own_port), int(port), address)
    case _:
        sys.exit(__doc__)
