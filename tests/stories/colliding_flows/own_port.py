"""A task connects to itself from one port: through its VIP, and through its published port.

    own_port.py VIP_ADDRESS NODE_ADDRESS FIRST_PORT
"""

import errno
import itertools
import select
import socket
import sys
import time

SERVED = 7
TIMEOUT = 10
PROTOCOLS = {"TCP": socket.IPPROTO_TCP, "SCTP": socket.IPPROTO_SCTP}

*WAYS, FIRST_PORT = sys.argv[1:]
FAMILY = socket.AF_INET6 if ":" in WAYS[0] else socket.AF_INET


def find_own_address() -> str:
    with socket.socket(FAMILY, socket.SOCK_DGRAM) as sock:
        sock.connect((WAYS[0], SERVED))
        return str(sock.getsockname()[0])


def bound(protocol: int, port: int) -> socket.socket:
    sock = socket.socket(FAMILY, socket.SOCK_STREAM, protocol)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.settimeout(TIMEOUT)
    # With several addresses, SCTP would list them in its handshake, and take both associations for the same one.
    sock.bind((find_own_address(), port))
    return sock


def connect(listener: socket.socket, port: int, to: str) -> tuple[socket.socket, socket.socket]:
    """Returns both ends of a connection that has carried a request and a reply."""
    client = bound(listener.proto, port)
    client.connect((to, SERVED))
    server, _ = listener.accept()
    exchange(client, server)
    return client, server


def exchange(client: socket.socket, server: socket.socket) -> None:
    server.settimeout(TIMEOUT)
    client.send(b"request")
    server.send(server.recv(100))
    assert client.recv(100) == b"request"


def close(client: socket.socket, server: socket.socket) -> None:
    """The server closes first, so that the client's port is free at once."""
    server.close()
    assert client.recv(100) == b""
    client.close()


def wait_until_served(listener: socket.socket, to: str) -> None:
    """netd refuses connections until it has noticed the listener."""
    deadline = time.monotonic() + 3 * TIMEOUT
    while True:
        try:
            return close(*connect(listener, 0, to))
        except OSError:
            if time.monotonic() > deadline:
                raise
        # An attempt that has timed out may still arrive. A later one must not take its connection.
        while select.select([listener], [], [], 0.1)[0]:
            listener.accept()[0].close()


def one_after_the_other(listener: socket.socket, port: int, ways: tuple[str, ...]) -> None:
    for to in ways:
        close(*connect(listener, port, to))


def both_at_once(listener: socket.socket, port: int, ways: tuple[str, ...]) -> None:
    for ends in [connect(listener, port, to) for to in ways]:
        exchange(*ends)
        close(*ends)


failures = []
ports = itertools.count(int(FIRST_PORT))
for name, protocol in PROTOCOLS.items():
    try:
        listener = bound(protocol, SERVED)
    except OSError as error:
        if error.errno in (errno.EPROTONOSUPPORT, errno.ESOCKTNOSUPPORT):
            print(f"this kernel has no {name}")
            continue
        raise
    listener.listen()
    for way in WAYS:
        wait_until_served(listener, way)

    for check, ways in itertools.product([one_after_the_other, both_at_once], itertools.permutations(WAYS)):
        try:
            check(listener, next(ports), ways)
        except (OSError, AssertionError) as error:
            failures.append(f"{name}, {check.__name__} to {ways}: {error!r}")
sys.exit("\n".join(failures) or None)
