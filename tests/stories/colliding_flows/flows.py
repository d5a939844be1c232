"""Flows from one client port that meet at one task.

    serve                    answers on port 7, with the client port that it sees and the request
    pairs PORT TO...         tries each ordered pair of destinations, from PORT and the following ports
    refused PORT TO...       each destination must refuse a datagram from PORT
    kept PORT TO...          the task behind each destination must see PORT itself
    peers PORT VIP TASK      talks from the served port to the VIP, and to the task as its peer
    crowded PORT VIP TASK    uses the same flows before and after more others than an idle IPVS node has room for
    forge PORT SOURCE TO     sends a datagram from another task's address
    evict 0                  empties the flow program's tables that ordinary TCP connections can fill
    hold PORT FILE TO...     uses the same flows before and after FILE, which it creates, is removed
"""

import glob
import itertools
import json
import os
import socket
import subprocess
import sys
import threading
import time
from socket import SOCK_DGRAM, SOCK_STREAM
from typing import Any, Callable

Address = tuple[str, int]
Pair = tuple[Address, ...]

SERVED = 7
TIMEOUT = 15
# An argument with this prefix names a destination that takes no fragments.
NO_FRAGMENTS = "small:"
# Cells of the flow program's map `port_tables`.
OPEN_TABLE, RECENT_TABLE, DATAGRAM_TABLE = 0, 2, 3


def bound(host: str, kind: int, port: int) -> socket.socket:
    """Returns a socket of the family of `host`, on a port that other sockets may have too."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind(("", port))
    sock.settimeout(TIMEOUT)
    return sock


def connect(kind: int, port: int, to: Address) -> socket.socket:
    sock = bound(to[0], kind, port)
    sock.connect(to)
    return sock


def is_refused(sock: socket.socket) -> bool:
    try:
        sock.send(b"anybody?")
        sock.recv(100)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def serve_connection(sock: socket.socket, peer: Address) -> None:
    with sock:
        while (request := sock.recv(100)) not in (b"", b"close"):
            sock.send(b"%d %s" % (peer[1], request))


def serve_datagrams(sock: socket.socket) -> None:
    while True:
        request, peer = sock.recvfrom(9000)
        if request.startswith(b"refused? "):
            with connect(SOCK_DGRAM, SERVED, (peer[0], int(request.split()[1]))) as probe:
                request = request if is_refused(probe) else b"no error has reached the task"
        sock.sendto(b"%d %s" % (peer[1], request), peer)


def serve() -> None:
    datagrams = bound("::", SOCK_DGRAM, SERVED)
    datagrams.settimeout(None)
    threading.Thread(target=serve_datagrams, args=[datagrams]).start()

    listener = socket.create_server(("::", SERVED), family=socket.AF_INET6, dualstack_ipv6=True)
    print("ready", flush=True)
    while True:
        threading.Thread(target=serve_connection, args=listener.accept()).start()


def ask(sock: socket.socket, request: bytes = b"hello") -> int:
    """Returns the client port that the task sees."""
    sock.send(request)
    seen, echo = sock.recv(9000).split(b" ", 1)
    assert echo == request, echo
    return int(seen)


def close(sock: socket.socket) -> None:
    """Lets the task close first, so that it is the one to keep the ports in TIME-WAIT."""
    sock.send(b"close")
    assert sock.recv(100) == b""
    sock.close()


def two_connections(port: int, pair: Pair) -> None:
    older = connect(SOCK_STREAM, port, pair[0])
    seen = ask(older)
    newer = connect(SOCK_STREAM, port, pair[1])
    assert ask(newer) != seen and ask(older) == seen
    close(older)
    ask(newer)
    close(newer)


def one_connection_after_the_other(port: int, pair: Pair) -> None:
    for to in pair:
        sock = connect(SOCK_STREAM, port, to)
        ask(sock)
        close(sock)


def one_socket_in_turns(port: int, pair: Pair) -> None:
    large = 1 if WITHOUT_FRAGMENTS.intersection(pair) else 3000
    seen: dict[Address, bytes] = {}
    with bound(pair[0][0], SOCK_DGRAM, port) as sock:
        for length in (1, large, 1):
            requests = {pair[0]: b"a" * length, pair[1]: b"b" * length}
            for to, request in requests.items():
                sock.sendto(request, to)
            while requests:
                reply, sender = sock.recvfrom(9000)
                seen_port, echo = reply.split()
                assert requests.pop(sender[:2], None) == echo, f"the other reply came from {sender}"
                assert seen.setdefault(sender, seen_port) == seen_port, "the flow has changed its port"


def error_of_the_client(port: int, pair: Pair) -> None:
    with connect(SOCK_DGRAM, port, pair[0]) as older:
        ask(older)
        with connect(SOCK_DGRAM, port, pair[1]) as newer:
            seen = ask(newer)
        ask(older, b"refused? %d" % seen)


def pairs(first_port: int, *destinations: str) -> None:
    checks = [two_connections, one_connection_after_the_other, one_socket_in_turns, error_of_the_client]
    cases = itertools.product(checks, itertools.permutations(map(parse, destinations), 2))
    for port, (check, pair) in enumerate(cases, first_port):
        try:
            check(port, pair)
        except (OSError, AssertionError) as error:
            raise AssertionError(f"{check.__name__} from port {port} to {pair}") from error


def refused(port: int, *destinations: str) -> None:
    for sock in [connect(SOCK_DGRAM, port, parse(to)) for to in destinations]:
        assert is_refused(sock), sock


def connect_all(port: int, destinations: tuple[str, ...]) -> list[socket.socket]:
    return [connect(kind, port, parse(to)) for kind in (SOCK_STREAM, SOCK_DGRAM) for to in destinations]


def kept(port: int, *destinations: str) -> None:
    for sock in connect_all(port, destinations):
        assert ask(sock) == port, sock


def peers(_port: int, vip: str, task: str) -> None:
    def port_seen_by(to: str) -> int:
        with connect(SOCK_DGRAM, SERVED, parse(to)) as sock:
            return ask(sock)

    assert port_seen_by(vip) == SERVED, "the flow has moved without a collision"

    # The data paths differ in which of the two flows moves.
    own, moved = sorted([port_seen_by(task), port_seen_by(vip)])
    assert own == SERVED and SERVED < moved < 1024, (own, moved)
    one_socket_in_turns(SERVED, (parse(vip), parse(task)))


def query_map(*words: str) -> Any:
    return json.loads(subprocess.check_output(["bpftool", "-j", "map", *words]))


def find_table(cell: int) -> str:
    """Returns the id of the map that is this port table at present."""
    [pin] = glob.glob("/sys/fs/bpf/**/*port_tables*", recursive=True)
    value = query_map("lookup", "pinned", pin, "key", *map(str, cell.to_bytes(4, sys.byteorder)))["value"]
    return str(int.from_bytes(bytes(int(byte, 16) for byte in value), sys.byteorder))


def open_flows(host: str, ports: range) -> None:
    with bound(host, SOCK_DGRAM, 0) as sock:
        for port in ports:
            sock.sendto(b"", (host, port))


def crowded(port: int, vip: str, task: str) -> None:
    socks = connect_all(port, (vip, task))
    seen = {sock: ask(sock) for sock in socks}

    host, _ = parse(task)
    open_flows(host, range(1000, 3000))
    deadline = time.monotonic() + TIMEOUT
    while query_map("show", "id", find_table(DATAGRAM_TABLE))["max_entries"] < 131072:
        assert time.monotonic() < deadline, "the table does not grow"
        time.sleep(0.1)
    open_flows(host, range(3000, 45000))

    # A moved flow that was forgotten would now take the older one's port.
    assert {sock: ask(sock) for sock in reversed(socks)} == seen


def forge(port: int, source: str, to: str) -> None:
    with socket.socket(socket.AF_INET, SOCK_DGRAM) as sock:
        sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        sock.bind((source, port))
        sock.sendto(b"forged", parse(to))


def evict(_port: int) -> None:
    for table in map(find_table, (OPEN_TABLE, RECENT_TABLE)):
        entries = query_map("dump", "id", table)
        assert entries, table
        lines = [f"map delete id {table} key {' '.join(entry['key'])}\n" for entry in entries]
        subprocess.run(["bpftool", "batch", "file", "-"], input="".join(lines), text=True, check=True)


def hold(port: int, file: str, *destinations: str) -> None:
    socks = connect_all(port, destinations)
    seen = [ask(sock) for sock in socks]
    open(file, "w").close()
    while os.path.exists(file):
        time.sleep(0.05)
    assert [ask(sock) for sock in socks] == seen


def parse(argument: str) -> Address:
    host, port = argument.removeprefix(NO_FRAGMENTS).rsplit(":", 1)
    return host.strip("[]"), int(port)


WITHOUT_FRAGMENTS = {parse(argument) for argument in sys.argv if argument.startswith(NO_FRAGMENTS)}

# Else the kernel would send only the first few of the errors that the checks provoke.
for setting in ("ipv4/icmp_ratemask", "ipv6/icmp/ratemask"):
    with open(f"/proc/sys/net/{setting}", "w") as mask:
        mask.write("0")

if sys.argv[1] == "serve":
    serve()
else:
    functions: list[Callable[..., None]] = [pairs, refused, kept, peers, crowded, forge, evict, hold]
    commands = {function.__name__: function for function in functions}
    commands[sys.argv[1]](int(sys.argv[2]), *sys.argv[3:])
