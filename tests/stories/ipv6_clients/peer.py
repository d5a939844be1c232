"""Both ends of the story's traffic. Each answer begins with the address that the server sees.

serve ADDRESS:PORT...      echoes TCP and UDP
ask SIZE ADDRESS:PORT...   prints, for TCP and then UDP at each, that address, `refused` or `silent`
hold ADDRESS:PORT          uses one connection at each SIGUSR1
repeat ADDRESS:PORT        keeps one UDP socket, and prints each change of the result
"""
import contextlib, os, signal, socket, sys, threading, time
from collections.abc import Callable

Address = tuple[str, int]
# Sends data on a connected socket, and returns the answer.
Exchange = Callable[[socket.socket, bytes], bytes]

HEADER = 40
SO_NO_CHECK = 11
TIMEOUT = float(os.environ.get("TIMEOUT", 10))


def open_socket(text: str, kind: int) -> tuple[socket.socket, Address]:
    address, port = text.rsplit(":", 1)
    return socket.socket(socket.AF_INET6 if "[" in address else socket.AF_INET, kind), (address.strip("[]"), int(port))


def start(work: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()


def echo_stream(connection: socket.socket, peer: Address) -> None:
    with connection, contextlib.suppress(ConnectionError):
        connection.sendall(peer[0].encode().ljust(HEADER))
        while data := connection.recv(1 << 16):
            connection.sendall(data)


def accept(listener: socket.socket) -> None:
    while True:
        start(echo_stream, *listener.accept())


def echo_datagrams(server: socket.socket) -> None:
    while True:
        data, peer = server.recvfrom(1 << 16)
        # IPv6 needs the checksum that small answers lack.
        server.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, len(data) < 1000)
        server.sendto(peer[0].encode().ljust(HEADER) + data, peer)


def serve(*places: str) -> None:
    for place in places:
        for kind, work in (socket.SOCK_DGRAM, echo_datagrams), (socket.SOCK_STREAM, accept):
            server, address = open_socket(place, kind)
            server.bind(address)
            if kind == socket.SOCK_STREAM:
                server.listen()
            start(work, server)
    print("ready", flush=True)
    signal.pause()


def exchange_stream(client: socket.socket, data: bytes) -> bytes:
    start(client.sendall, data)
    return client.makefile("rb").read(HEADER + len(data))


def exchange_datagram(client: socket.socket, data: bytes) -> bytes:
    """Repeats the datagram, since the first ones may only teach each side the path's MTU."""
    client.settimeout(0.25)
    for _ in range(int(TIMEOUT * 4)):
        try:
            client.send(data)
            return client.recv(1 << 16)
        except ConnectionRefusedError:
            raise
        except OSError:
            pass
    raise TimeoutError


def describe(client: socket.socket, address: Address, exchange: Exchange, data: bytes) -> str:
    try:
        client.settimeout(TIMEOUT)
        client.connect(address)
        answer = exchange(client, data)
        return answer[:HEADER].decode().strip() if answer[HEADER:] == data else "garbled"
    except ConnectionRefusedError:
        return "refused"
    except TimeoutError:
        return "silent"


def ask(size: str, *places: str) -> None:
    for place in places:
        print(describe(*open_socket(place, socket.SOCK_STREAM), exchange_stream, os.urandom(int(size) * 100)))
        print(describe(*open_socket(place, socket.SOCK_DGRAM), exchange_datagram, os.urandom(int(size))))


def hold(place: str) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    client, address = open_socket(place, socket.SOCK_STREAM)
    client.connect(address)
    client.recv(HEADER)
    for turn in range(10):
        client.send(b"x")
        assert client.recv(1) == b"x"
        print("turn", turn, flush=True)
        signal.sigwait([signal.SIGUSR1])


def repeat(place: str) -> None:
    client, address = open_socket(place, socket.SOCK_DGRAM)
    last = None
    for _ in range(600):
        result = describe(client, address, exchange_datagram, b"x")
        if result != last:
            print(result, "after", last, flush=True)
        last = result
        time.sleep(0.3)


COMMANDS: dict[str, Callable[..., None]] = {"serve": serve, "ask": ask, "hold": hold, "repeat": repeat}
COMMANDS[sys.argv[1]](*sys.argv[2:])
