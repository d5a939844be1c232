"""Flows from one client port to one backend, through several nodes.

    one_port.py serve PROTOCOL,...
    one_port.py ask PROTOCOL,... PORT ADDRESS,ADDRESS,... [ADDRESS,ADDRESS,... ...]
"""
import select
import socket as so
import sys

PORT = 7
WAIT = 10
KINDS = {"tcp": (so.SOCK_STREAM, 0), "udp": (so.SOCK_DGRAM, 0), "sctp": (so.SOCK_STREAM, 132)}
IPV6_MTU = 24
# IP_RECVERR and IPV6_RECVERR.
RECV_ERRORS = {so.AF_INET: (so.IPPROTO_IP, 11), so.AF_INET6: (so.IPPROTO_IPV6, 25)}


def serve(protocols):
    """Answers with the client's port, as long as the request. Datagrams may name another port to send to, or ask
    whether a port has refused one."""
    listeners, others, refused = [], [], set()
    for family in RECV_ERRORS:
        for protocol in protocols:
            s = so.socket(family, *KINDS[protocol])
            if family == so.AF_INET6:
                s.setsockopt(so.IPPROTO_IPV6, so.IPV6_V6ONLY, 1)
            s.bind(("", PORT))
            if protocol == "udp":
                s.setsockopt(*RECV_ERRORS[family], 1)
                others.append(s)
            else:
                s.listen()
                listeners.append(s)
    print("ready", flush=True)
    while True:
        for s in select.select(listeners + others, [], [])[0]:
            if s in listeners:
                others.append(s.accept()[0])
            elif s.type == so.SOCK_DGRAM:
                answer_datagram(s, refused)
            elif not answer_stream(s):
                others.remove(s)
                s.close()


def answer_stream(s):
    try:
        return s.recv(100) and s.send(b"%d" % s.getpeername()[1])
    except OSError:
        return False


def answer_datagram(s, refused):
    try:
        request, client = s.recvfrom(9000, so.MSG_DONTWAIT)
    except OSError:
        return refused.add(s.recvmsg(1, 512, so.MSG_ERRQUEUE)[3][:2])
    verb, port = request.split()
    other = (client[0], int(port))
    if verb == b"send":
        s.sendto(b"0", other)
    else:
        s.sendto((b"%d" % (other in refused if verb == b"refused" else client[1])).ljust(len(request)), client)


def connect(protocol, port, address):
    s = so.socket(so.AF_INET6 if ":" in address else so.AF_INET, *KINDS[protocol])
    s.setsockopt(so.SOL_SOCKET, so.SO_REUSEADDR, 1)
    if s.family == so.AF_INET6:
        # The fragments must fit the tunnel at once.
        s.setsockopt(so.IPPROTO_IPV6, IPV6_MTU, 1280)
    s.settimeout(WAIT)
    s.bind(("", port))
    s.connect((address, PORT))
    return s


def ask(s, request=b"port 0"):
    s.send(request)
    return int(s.recv(9000))


def check(protocol, port, addresses):
    flows, seen = [], []
    for address in addresses:
        flows.append(connect(protocol, port, address))
        seen.append(ask(flows[-1]))
    print(protocol, addresses, seen, flush=True)
    assert seen[0] == port and len(set(seen)) == len(seen), "only the first flow keeps its port"
    for _ in range(3):
        for s in flows:
            s.send(b"port 0")
        assert [int(s.recv(100)) for s in flows] == seen, "each flow keeps its port"
    if protocol != "udp":
        return
    assert [ask(s, b"port 0".ljust(4000)) for s in flows] == seen, "fragments"
    # The client's ICMP error must quote the port that the backend knows.
    flows.pop().close()
    flows[0].send(b"send %d" % seen[-1])
    for _ in range(WAIT * 20):
        select.select([], [], [], 0.05)
        if ask(flows[0], b"refused %d" % seen[-1]):
            return
    raise TimeoutError("no ICMP error")


if sys.argv[1] == "serve":
    serve(sys.argv[2].split(","))
for number, addresses in enumerate(sys.argv[4:]):
    for protocol in sys.argv[2].split(","):
        check(protocol, int(sys.argv[3]) + number, addresses.split(","))
