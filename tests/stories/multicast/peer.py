"""The programs in the tasks of the story `multicast`: peer.py COMMAND ARGUMENT..."""

import fcntl
import select
import socket
import struct
import sys
import time
from collections.abc import Callable

PORT = 5353
GROUPS = ["224.0.0.251", "233.252.0.1", "ff02::fb", "ff05::db8:0:1"]
ALL_NODES = socket.inet_pton(socket.AF_INET6, "ff02::1")
IP_RECVTTL = 12
IP_MTU = 14
IP_FREEBIND = 15
SIOCGIFBRDADDR = 0x8919
ETH_P_ALL = 3
TIMEOUT = 20


def open_socket(address: str, ttl: int = 1) -> socket.socket:
    if ":" in address:
        udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, ttl)
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
    else:
        udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        udp.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, ttl)
        udp.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, ttl)
        udp.setsockopt(socket.IPPROTO_IP, IP_RECVTTL, 1)
    return udp


def broadcast_address() -> str:
    request = struct.pack("40s", b"eth0")
    return socket.inet_ntoa(fcntl.ioctl(open_socket(""), SIOCGIFBRDADDR, request)[20:24])


def link_local(address: str) -> bytes:
    octets = socket.inet_aton(address)
    return bytes.fromhex("fe80000000000000006e") + octets[:1] + b"\xff\xfe" + octets[1:]


def listen(name: str, log_path: str) -> None:
    """Logs and answers each question that arrives intact, and logs each frame of `craft`."""
    # The rate limit cuts the datagrams of a flood into fragments that never complete. On a slow machine, more of them
    # pass than the default 4 MiB hold, and the kernel would then refuse other fragments for 30 s.
    with open("/proc/sys/net/ipv4/ipfrag_high_thresh", "w") as limit:
        limit.write(str(64 << 20))

    v4 = open_socket("0.0.0.0", 64)
    v6 = open_socket("::")
    v4.bind(("", PORT))
    v6.bind(("", PORT))
    for index, device in socket.if_nameindex():
        for group in GROUPS if device.startswith("eth") else []:
            if ":" in group:
                request = socket.inet_pton(socket.AF_INET6, group) + struct.pack("i", index)
                v6.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, request)
            else:
                request = socket.inet_aton(group) + struct.pack("4xi", index)
                v4.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, request)
    frames = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    log = open(log_path, "a", buffering=1)
    print("ready", flush=True)

    while True:
        for ready in select.select([v4, v6, frames], [], [])[0]:
            data, control, _, sender = ready.recvmsg(9000, 64)
            if ready is frames:
                if b"crafted:" in data:
                    log.write(data.split(b"crafted:")[1].decode() + "\n")
            elif data.startswith(b"question"):
                _, step, ttl, size, _ = data.decode().split()
                is_intact = struct.unpack("i", control[0][2])[0] == int(ttl) and len(data) == int(size)
                log.write(f"{step}\n" if is_intact else f"{step} was changed\n")
                ready.sendto(name.encode().ljust(len(data)), sender)


def ask(step: str, marker: str, *names: str) -> None:
    """Sends 12 questions, two to each kind of group, and waits until all of `names` have answered each."""
    for group in GROUPS + ["255.255.255.255", broadcast_address()]:
        for ttl, size in [(1, 100), (255, 4000)]:
            udp = open_socket(group, ttl)
            udp.settimeout(TIMEOUT)
            udp.sendto(f"question {step} {ttl} {size} {marker}".encode().ljust(size), (group, PORT))
            missing = set(names)
            while missing:
                try:
                    missing.discard(udp.recv(9000).decode().strip())
                except TimeoutError:
                    sys.exit(f"{missing} did not answer {size} bytes to {group}")


def craft(own: str, neighbour: str, foreign: str) -> None:
    """Sends frames that must reach nobody, and then two that must reach the whole network."""
    frames = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)

    def send_v4(what: bytes, source: str, protocol: int, header: bytes) -> None:
        body = header + b"crafted:" + what
        ip = struct.pack("!BxH4xBB2x", 0x45, 20 + len(body), 1, protocol) + socket.inet_aton(source) + b"\xff" * 4
        frames.sendto(ip + body, ("eth0", 0x0800, 0, 0, b"\xff" * 6))

    def send_v6(what: bytes, source: str, protocol: int, header: bytes, to: bytes = ALL_NODES) -> None:
        body = header + b"crafted:" + what
        ip = struct.pack("!B3xHBB", 0x60, len(body), protocol, 255) + link_local(source) + to
        frames.sendto(ip + body, ("eth0", 0x86DD, 0, 0, bytes.fromhex("333300000001")))

    def udp(port: int) -> bytes:
        return struct.pack("!HH4x", 9, port)

    def eight_bytes(first: int) -> bytes:
        return struct.pack("B7x", first)

    for source in [neighbour, foreign, "0.0.0.0", "198.18.9.9"]:
        send_v4(b"a forged source", source, 17, udp(9))
        send_v6(b"a forged link-local source", source, 17, udp(9))
    send_v4(b"DHCP", own, 17, udp(68))
    send_v6(b"DHCPv6", own, 17, udp(546), link_local(neighbour))
    send_v4(b"an IPv4 router advertisement", own, 1, eight_bytes(9))
    send_v4(b"an IGMP query", own, 2, eight_bytes(0x11))
    for icmp_type in range(130, 138):
        send_v6(b"neighbour discovery", own, 58, eight_bytes(icmp_type))
        send_v6(b"unicast neighbour discovery", own, 58, eight_bytes(icmp_type), link_local(neighbour))
    send_v6(b"an advertisement behind options", own, 60, eight_bytes(60) * 7 + eight_bytes(58) + eight_bytes(134))
    send_v6(b"a packet from another network", own, 17, udp(9), link_local(foreign))

    send_v4(b"honest", own, 17, udp(9))
    send_v6(b"honest", own, 17, udp(9))


def announce(peer: str) -> None:
    """Sends from the served port to a group, or to a single peer."""
    udp = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_UDP)
    text = b"hello" if peer in GROUPS else b"question answer-without-a-rule 0 0 -"
    udp.sendto(struct.pack("!HHH2x", PORT, PORT, 8 + len(text)) + text, (peer, 0))


def pose(task: str, node: str) -> None:
    """Sends to a node's published port, first from a task's link-local address and then from its own."""
    forger = open_socket(node)
    forger.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
    forger.bind((socket.inet_ntop(socket.AF_INET6, link_local(task)), 0, 0, socket.if_nametoindex("eth0")))
    forger.sendto(b"crafted:a task's source from outside", (node, PORT))
    open_socket(node).sendto(b"crafted:honest", (node, PORT))


def flood(count: str) -> None:
    """Sends so many packets, and prints how many seconds it took. As fragments they are fast on a slow machine too."""
    fragments = 40
    udp = open_socket(GROUPS[1])
    udp.connect((GROUPS[1], 9))
    fragment_size = (udp.getsockopt(socket.IPPROTO_IP, IP_MTU) - 20) & ~7
    start = time.monotonic()
    for _ in range(int(count) // fragments):
        udp.send(bytes(fragments * fragment_size - 8))
    print(time.monotonic() - start)


COMMANDS: dict[str, Callable[..., None]] = {
    "listen": listen,
    "ask": ask,
    "craft": craft,
    "announce": announce,
    "pose": pose,
    "flood": flood,
}
COMMANDS[sys.argv[1]](*sys.argv[2:])
