"""Flows from one client port that meet at one task.

    serve                    answers on port 7, with the client port that it sees and the request
    pairs PORT TO...         tries each ordered pair of destinations, from PORT and the following ports
    refused PORT TO...       each destination must refuse a datagram from PORT
    kept PORT TO...          the task behind each destination must see PORT itself
    peers PORT VIP TASK      joins through the VIP from the served port, and then talks to the task as its peer
    forge PORT SOURCE TO     sends a datagram from another task's address
    evict 0                  empties the flow program's maps that ordinary TCP connections can fill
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

SERVED = 7
TIMEOUT = 15
# An argument with this prefix names a destination that takes no fragments.
NO_FRAGMENTS = "small:"


def bound(host, kind, port):
    """Returns a socket of the family of `host`, on a port that other sockets may have too."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind(("", port))
    sock.settimeout(TIMEOUT)
    return sock


def connect(kind, port, to):
    sock = bound(to[0], kind, port)
    sock.connect(to)
    return sock


def is_refused(sock):
    try:
        sock.send(b"anybody?")
        sock.recv(100)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def serve_connection(sock, peer):
    with sock:
        while (request := sock.recv(100)) not in (b"", b"close"):
            sock.send(b"%d %s" % (peer[1], request))


def serve_datagrams(sock):
    while True:
        request, peer = sock.recvfrom(9000)
        if request.startswith(b"refused? "):
            with connect(SOCK_DGRAM, SERVED, (peer[0], int(request.split()[1]))) as probe:
                request = request if is_refused(probe) else b"no error has reached the task"
        sock.sendto(b"%d %s" % (peer[1], request), peer)


def serve():
    datagrams = bound("::", SOCK_DGRAM, SERVED)
    datagrams.settimeout(None)
    threading.Thread(target=serve_datagrams, args=[datagrams]).start()

    listener = socket.create_server(("::", SERVED), family=socket.AF_INET6, dualstack_ipv6=True)
    print("ready", flush=True)
    while True:
        threading.Thread(target=serve_connection, args=listener.accept()).start()


def ask(sock, request=b"hello"):
    """Returns the client port that the task sees."""
    sock.send(request)
    seen, echo = sock.recv(9000).split(b" ", 1)
    assert echo == request, echo
    return int(seen)


def close(sock):
    """Lets the task close first, so that it is the one to keep the ports in TIME-WAIT."""
    sock.send(b"close")
    assert sock.recv(100) == b""
    sock.close()


def two_connections(port, pair):
    older = connect(SOCK_STREAM, port, pair[0])
    seen = ask(older)
    newer = connect(SOCK_STREAM, port, pair[1])
    assert ask(newer) != seen and ask(older) == seen
    close(older)
    ask(newer)
    close(newer)


def one_connection_after_the_other(port, pair):
    for to in pair:
        sock = connect(SOCK_STREAM, port, to)
        ask(sock)
        close(sock)


def one_socket_in_turns(port, pair):
    large = 1 if WITHOUT_FRAGMENTS.intersection(pair) else 3000
    seen = {}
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


def error_of_the_client(port, pair):
    with connect(SOCK_DGRAM, port, pair[0]) as older:
        ask(older)
        with connect(SOCK_DGRAM, port, pair[1]) as newer:
            seen = ask(newer)
        ask(older, b"refused? %d" % seen)


def pairs(first_port, *destinations):
    checks = [two_connections, one_connection_after_the_other, one_socket_in_turns, error_of_the_client]
    cases = itertools.product(checks, itertools.permutations(map(parse, destinations), 2))
    for port, (check, pair) in enumerate(cases, first_port):
        try:
            check(port, pair)
        except (OSError, AssertionError) as error:
            raise AssertionError(f"{check.__name__} from port {port} to {pair}") from error


def refused(port, *destinations):
    for sock in [connect(SOCK_DGRAM, port, parse(to)) for to in destinations]:
        assert is_refused(sock), sock


def connect_all(port, destinations):
    return [connect(kind, port, parse(to)) for kind in (SOCK_STREAM, SOCK_DGRAM) for to in destinations]


def kept(port, *destinations):
    for sock in connect_all(port, destinations):
        assert ask(sock) == port, sock


def peers(_port, vip, task):
    with bound(parse(vip)[0], SOCK_DGRAM, SERVED) as sock:
        for to in (vip, task, vip, task):
            sock.connect(parse(to))
            seen = ask(sock)
            assert to == vip or seen == SERVED, seen


def forge(port, source, to):
    with socket.socket(socket.AF_INET, SOCK_DGRAM) as sock:
        sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        sock.bind((source, port))
        sock.sendto(b"forged", parse(to))


def evict(_port):
    for name in ("open_ports", "recent_ports"):
        [pin] = glob.glob(f"/sys/fs/bpf/**/*{name}*", recursive=True)
        entries = json.loads(subprocess.check_output(["bpftool", "-j", "map", "dump", "pinned", pin]))
        assert entries, name
        lines = [f"map delete pinned {pin} key {' '.join(entry['key'])}\n" for entry in entries]
        subprocess.run(["bpftool", "batch", "file", "-"], input="".join(lines), text=True, check=True)


def hold(port, file, *destinations):
    socks = connect_all(port, destinations)
    seen = [ask(sock) for sock in socks]
    open(file, "w").close()
    while os.path.exists(file):
        time.sleep(0.05)
    assert [ask(sock) for sock in socks] == seen


def parse(argument):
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
    commands = {command.__name__: command for command in (pairs, refused, kept, peers, forge, evict, hold)}
    commands[sys.argv[1]](int(sys.argv[2]), *sys.argv[3:])
