"""Datagrams with uncommon properties.

    probe.py serve [PORT]              reports to each client how its datagram arrived
    probe.py relay DEVICE PORT PEER    connects a tun device to the peer's
    probe.py CHECK[=VALUE],... FIRST_PORT ADDRESS...
"""
import errno
import fcntl
import itertools
import json
import os
import select
import socket as so
import struct
import sys

PORT = 7
WAIT = 10
# From linux/udp.h, in.h, in6.h, if_tun.h and if_ether.h. Pairs are for IPv4 and IPv6.
UDP_SEGMENT, UDP_GRO = 103, 104
CLASS, RECV_CLASS, TTL, RECV_ERRORS, DISCOVER = (1, 67), (13, 66), (2, 16), (11, 25), (10, 23)
PMTUDISC_PROBE = 3
TUNSETIFF, TUN_WITHOUT_INFO = 0x400454CA, 0x1001
ETH_P_ALL = 3
VXLAN_PORT = 4789
# Bytes of an Ethernet header, and of VXLAN's header with the inner one.
ETHERNET, VXLAN = 14, 22
# A datagram of three fragments, which is too large for the tunnel in one piece.
FRAGMENT_SIZE, DATAGRAM_SIZE = 1200, 3000
# Expedited forwarding with ECT(0), and with "congestion experienced".
EF, EF_CONGESTED = 0xBA, 0xBB


class Socket(so.socket):
    def __init__(self, address):
        self.v6 = ":" in address
        self.headers = 48 if self.v6 else 28
        super().__init__(so.AF_INET6 if self.v6 else so.AF_INET, so.SOCK_DGRAM)
        self.set(RECV_ERRORS, 1)

    def set(self, option, value):
        self.setsockopt(so.IPPROTO_IPV6 if self.v6 else so.IPPROTO_IP, option[self.v6], value)

    def wait(self, seconds=WAIT):
        if not select.select([self], [], [], seconds)[0]:
            raise TimeoutError

    def error(self):
        """The next ICMP error: errno, MTU, its sender, and the destination port that it quotes."""
        self.wait()
        _, control, _, to = self.recvmsg(1, 512, so.MSG_ERRQUEUE)
        data = control[-1][2]
        sender = so.inet_ntop(self.family, data[24:40] if self.v6 else data[20:24])
        return (*struct.unpack_from("I4xI", data), sender, to[1])

    def report(self, seconds=WAIT):
        self.wait(seconds)
        return json.loads(self.recv(65536, so.MSG_DONTWAIT))

    def ask(self, size=0, **request):
        self.send(padded(request, size))
        return self.report()


def padded(value, size):
    return json.dumps(value).encode().ljust(size)


def connect(address, port=PORT):
    s = Socket(address)
    s.bind(("", next(local_ports)))
    s.connect((address, port))
    return s


def equal(got, wanted):
    assert got == wanted, f"got {got}, wanted {wanted}"


def serve(port=PORT):
    sockets, errors = [Socket("0.0.0.0"), Socket("::")], {}
    sockets[1].setsockopt(so.IPPROTO_IPV6, so.IPV6_V6ONLY, 1)
    for s in sockets:
        s.set(RECV_CLASS, 1)
        s.setsockopt(so.SOL_UDP, UDP_GRO, 1)
        s.bind(("", int(port)))
    print("ready", flush=True)
    while True:
        for s in select.select(sockets, [], [])[0]:
            try:
                number, mtu, _, quoted_port = s.error()
                errors[quoted_port] = [number, mtu]
            except BlockingIOError:
                try:
                    answer(s, errors)
                except OSError as e:
                    print(e, flush=True)


def answer(s, errors):
    data, control, _, client = s.recvmsg(65536, 512, so.MSG_DONTWAIT)
    request = json.loads(data.strip() or "{}")
    report = {"size": len(data), "port": client[1], "error": errors.pop(request.get("error_of"), None)}
    for level, _, value in control:
        report["segment" if level == so.SOL_UDP else "class"] = int.from_bytes(value, sys.byteorder)
    s.set(TTL, request.get("ttl", 64))
    s.sendto(padded(report, request.get("reply", 0)), (client[0], request.get("port", client[1])))


def relay(device, port, peer):
    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", device.encode(), TUN_WITHOUT_INFO))
    wire = so.socket(so.AF_INET6, so.SOCK_DGRAM)
    wire.bind(("", int(port)))
    print("ready", flush=True)
    while True:
        for source in select.select([tun, wire], [], [])[0]:
            try:
                if source is wire:
                    os.write(tun, wire.recv(65536))
                else:
                    wire.sendto(os.read(tun, 65536), (peer, int(port)))
            except OSError as e:
                # The device may be down.
                print(e, flush=True)


def exchange(to, size, reply):
    """Retries, because each narrow hop costs one datagram."""
    for attempt in range(6):
        s = connect(to)
        try:
            s.send(padded({"reply": reply}, size))
            return equal(s.report(0.2 * 2**attempt)["size"], size)
        except OSError as e:
            last = e
    raise last


def plain(to):
    exchange(to, 100, 100)


def fragments(to):
    exchange(to, 4000, 4000)


def fragments_refused(to):
    s = connect(to)
    s.send(padded({}, 4000))
    equal(s.error()[0], errno.EMSGSIZE)


def path_mtu(to, mtu, s=None):
    s = s or connect(to)
    s.set(DISCOVER, PMTUDISC_PROBE)
    s.send(padded({}, mtu + 1 - s.headers))
    equal(s.error()[:2], (errno.EMSGSIZE, mtu))
    equal(s.ask(mtu - s.headers)["size"], mtu - s.headers)


def with_options(s):
    """Adds 40 bytes of padding options."""
    s.set((so.IP_OPTIONS, so.IPV6_DSTOPTS), bytes([0, 4, 0x1E, 36]) + bytes(36) if s.v6 else b"\1" * 40)
    s.headers += 40
    return s


def options(to, mtu):
    path_mtu(to, mtu, with_options(connect(to)))


def closed_port(to):
    """The backend's error quotes a plain packet, one with options, and a reassembled one."""
    for s, size in (connect(to, 9), 1), (with_options(connect(to, 9)), 1), (connect(to, 9), 4000):
        s.send(bytes(size))
        equal(s.error()[0], errno.ECONNREFUSED)


def backend_gets(to, port, wanted):
    s = connect(to)
    for _ in range(WAIT * 20):
        select.select([], [], [], 0.05)
        if error := s.ask(error_of=port)["error"]:
            return equal(error, wanted)
    raise TimeoutError


def closed_client(to):
    other = connect(to)
    with connect(to) as s:
        port = s.ask()["port"]
    other.send(padded({"port": port}, 0))
    backend_gets(to, port, [errno.ECONNREFUSED, 0])


def reply_fails(to, request, wanted):
    s = connect(to)
    port = s.ask()["port"]
    s.send(padded(request, 0))
    backend_gets(to, port, wanted)


def reply_expires(to, ttl):
    reply_fails(to, {"ttl": ttl}, [errno.EHOSTUNREACH, 0])


def reply_mtu(to, mtu):
    reply_fails(to, {"reply": mtu}, [errno.EMSGSIZE, mtu])
    exchange(to, 100, mtu)


def traceroute(to):
    """Every hop answers, and the last one is the destination."""
    for ttl in range(1, 6):
        s = connect(to, 33433 + ttl)
        s.set(TTL, ttl)
        s.send(b"hop")
        number, _, hop, _ = s.error()
        print(f"  {ttl} {hop}")
        if number == errno.ECONNREFUSED:
            return equal(hop, to)
        equal(number, errno.EHOSTUNREACH)
    raise TimeoutError


def classes(to):
    s = connect(to)
    for value in 0, 1, EF, EF_CONGESTED:
        s.set(CLASS, value)
        equal(s.ask()["class"], value)


def outer_class(to):
    """On a node: captures its own tunnel packet, and sends it again as a congested router would deliver it."""
    tap = so.socket(so.AF_PACKET, so.SOCK_DGRAM, 0)
    tap.bind(("eth0", ETH_P_ALL))
    tap.settimeout(WAIT)
    s = connect(to)
    s.set(CLASS, EF)
    s.ask(captured=True)
    while b"captured" not in (packet := tap.recv(65536)):
        pass
    v6 = packet[0] >> 4 == 6
    equal(int.from_bytes(packet[:2], "big") >> (4 if v6 else 0) & 0xFF, EF)
    peer = connect(so.inet_ntop(so.AF_INET6, packet[24:40]) if v6 else so.inet_ntoa(packet[16:20]), VXLAN_PORT)
    vxlan = bytearray(packet[peer.headers :])
    # The inner UDP checksum was left to the network card.
    vxlan[48:50] = bytes(2)
    peer.set(CLASS, EF_CONGESTED)
    peer.send(vxlan)
    equal(s.report()["class"], EF_CONGESTED)


def segments(to):
    """Several datagrams arrive as one packet."""
    s = connect(to)
    s.setsockopt(so.SOL_UDP, UDP_SEGMENT, 1000)
    equal(s.ask(10_000).get("segment"), 1000)


def segments_mtu(to, mtu):
    s = connect(to)
    s.set(DISCOVER, PMTUDISC_PROBE)
    s.setsockopt(so.SOL_UDP, UDP_SEGMENT, mtu + 1 - s.headers)
    s.send(padded({}, 10_000))
    equal(s.error()[:2], (errno.EMSGSIZE, mtu))


def send_frames(to, tag, pieces):
    """Sends pieces of a 64-byte UDP packet to an IPv4 neighbour. Returns the socket that gets the reply."""
    s = connect(to)
    s.ask()
    source, port = s.getsockname()
    mac = next(line.split()[3] for line in open("/proc/net/arp") if line.split()[0] == to)
    wire = so.socket(so.AF_PACKET, so.SOCK_RAW)
    wire.bind(("eth0", 0))
    ethernet = bytes.fromhex(mac.replace(":", "")) + wire.getsockname()[4] + tag + b"\x08\0"
    udp = struct.pack("!4H", port, PORT, 64, 0) + padded({}, 56)
    for start, end in pieces:
        ip = [0x4500, 20 + end - start, port, (end < 64) << 13 | start // 8, 0x4011, 0]
        ip += struct.unpack("!4H", so.inet_aton(source) + so.inet_aton(to))
        ip[5] = -sum(ip) % 0xFFFF
        wire.send(ethernet + struct.pack("!10H", *ip) + udp[start:end])
    return s


def priority_tag(to):
    equal(send_frames(to, b"\x81\0\xa0\0", [(0, 64)]).report()["size"], 56)


def checksum(data: bytes) -> bytes:
    return (-sum(struct.unpack(f"!{len(data) // 2}H", data)) % 0xFFFF or 0xFFFF).to_bytes(2, "big")


def make_fragments(model: bytes, data: bytes) -> list[bytes]:
    """Returns the fragments of a datagram that has the addresses and ports of the IP packet `model`."""
    v6 = model[0] >> 4 == 6
    addresses, ports = (model[8:40], model[40:44]) if v6 else (model[12:20], model[20:24])
    header = ports + struct.pack("!H", 8 + len(data))
    udp = header + checksum(addresses + struct.pack("!2H", so.IPPROTO_UDP, 8 + len(data)) + header + data) + data

    fragment_id = int.from_bytes(os.urandom(2), "big")
    made = []
    for start in range(0, len(udp), FRAGMENT_SIZE):
        piece = udp[start : start + FRAGMENT_SIZE]
        more = start + FRAGMENT_SIZE < len(udp)
        if v6:
            ip = struct.pack("!IHBB", 6 << 28, 8 + len(piece), so.IPPROTO_FRAGMENT, 64) + addresses
            ip += struct.pack("!BxHI", so.IPPROTO_UDP, start | more, fragment_id)
        else:
            ip = struct.pack("!5H", 0x4500, 20 + len(piece), fragment_id, more << 13 | start // 8, 0x4011)
            ip += checksum(ip + addresses) + addresses
        made.append(ip + piece)
    return made


def capture_frame(s: Socket, text: bytes) -> bytes:
    """Sends a request, and returns an outgoing frame that contains `text`."""
    with so.socket(so.AF_PACKET, so.SOCK_RAW, 0) as tap:
        tap.bind(("eth0", ETH_P_ALL))
        tap.settimeout(WAIT)
        s.send(padded({"captured": True}, 0))
        while True:
            frame, (_, _, direction, _, _) = tap.recvfrom(65536)
            if direction == so.PACKET_OUTGOING and text in frame:
                return frame


def send_in_order(frame: bytes, order: tuple[int, ...]) -> None:
    made = make_fragments(frame[ETHERNET:], padded({}, DATAGRAM_SIZE))
    with so.socket(so.AF_PACKET, so.SOCK_RAW, 0) as wire:
        wire.bind(("eth0", 0))
        for index in order:
            wire.send(frame[:ETHERNET] + made[index])


def reordered(to: str, port: int = PORT) -> None:
    """A datagram arrives in every order of its fragments, and from its own port."""
    for order in itertools.permutations(range(3)):
        s = connect(to, port)
        frame = capture_frame(s, b"captured")
        seen_port = s.report()["port"]
        send_in_order(frame, order)
        report = s.report()
        equal((order, report["size"], report["port"]), (order, DATAGRAM_SIZE, seen_port))


def reordered_denied(to: str) -> None:
    s = connect(to)
    send_in_order(capture_frame(s, b"captured"), (2, 1, 0))
    try:
        report = s.report(1)
    except TimeoutError:
        return
    raise AssertionError(f"got {report}")


def reverse_in_tunnel(to: str, text: bytes) -> Socket:
    """On a node: captures its own tunnel packet with `text`, and sends another datagram of that flow backwards."""
    s = connect(to)
    outer = capture_frame(s, text)[ETHERNET:]
    s.report()
    v6 = outer[0] >> 4 == 6
    peer = connect(so.inet_ntop(so.AF_INET6, outer[24:40]) if v6 else so.inet_ntoa(outer[16:20]), VXLAN_PORT)
    tunnel = outer[peer.headers :]
    for fragment in reversed(make_fragments(tunnel[VXLAN:], padded({"size": DATAGRAM_SIZE}, DATAGRAM_SIZE))):
        peer.send(tunnel[:VXLAN] + fragment)
    return s


def reordered_request(to: str) -> None:
    equal(reverse_in_tunnel(to, b"captured").report()["size"], DATAGRAM_SIZE)


def reordered_reply(to: str) -> None:
    """Runs on the backend's node, whose only outgoing packet with a report is in the tunnel."""
    equal(reverse_in_tunnel(to, b'"size"').report()["size"], DATAGRAM_SIZE)


def main(checks, *arguments):
    if checks in ("serve", "relay"):
        return globals()[checks](*arguments)
    # A random port might repeat that of an earlier flow, whose translation would take the reply.
    global local_ports
    local_ports = itertools.count(int(arguments[0]))
    failures = []
    for check in checks.split(","):
        name, *values = check.split("=")
        for to in arguments[1:]:
            print(check, to)
            try:
                globals()[name](to, *map(int, values))
            except (AssertionError, OSError) as e:
                failures.append(f"{check} {to}: {e!r}")
    return "\n".join(failures) or None


sys.exit(main(*sys.argv[1:]))
