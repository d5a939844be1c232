"""Ping, raw sockets, socket options, errors and large packets."""

import socket
import struct
import sys
from socket import IPPROTO_IP, SOL_SOCKET

from places import TCP, UDP, Place, RemoteSocket, Reply, Task
from probe import DUAL_STACK_PORT
from scene import HOST_PORT, app, app6, far, n1, n2, outside
from steps import ECHO_REQUEST, IP_MTU_DISCOVER, IP_PKTINFO, IP_PMTUDISC_DO, IP_RECVTTL, PEERS, PEERS6
from steps import CLOSED_PORT, large_datagram, ping, reaches
from table import Observation, each, ipv6_row, row

PEERS_AND_OUTSIDE: dict[str, Place] = {**PEERS, "outside": outside}
UNUSED_ADDRESS = "10.77.1.222"
VRRP = 112
# IEEE 802 reserves this EtherType for experiments.
EXPERIMENTAL_ETHERTYPE = 0x88B5
ETHERTYPE_ARP = 0x806
# From linux/udp.h.
UDP_SEGMENT = 103


def ancillary_data(peer: Place, receiver_option: int, sender_option: tuple[int, int] | None = None) -> bytes:
    """Sends a datagram from `app`, and returns what an option of the receiver reports about it."""
    receiver = peer.bind(UDP)
    receiver.setsockopt(IPPROTO_IP, receiver_option, 1)
    sender = app.connect(peer.address, receiver.port(), UDP)
    if sender_option:
        sender.setsockopt(IPPROTO_IP, *sender_option)

    sender.send(b"x")
    _payload, messages, _flags, _source = receiver.call("recvmsg", 10, 100)
    [(_level, _type, data)] = messages
    return bytes(data)


def ttl_on_arrival(peer: Task, sent_ttl: int) -> int:
    return int.from_bytes(ancillary_data(peer, IP_RECVTTL, (socket.IP_TTL, sent_ttl)), sys.byteorder)


def connected_pair(peer: Place) -> tuple[RemoteSocket, RemoteSocket]:
    listener = peer.listen()
    return app.connect(peer.address, listener.port()), listener.accept()


@row("ping to a task, a node and the outside")
def _() -> Observation:
    peers: dict[str, Place] = {**PEERS_AND_OUTSIDE, "own host": n1, "other host": n2}
    return each(peers, lambda peer: ping(app, peer.address))


@ipv6_row("ping to a task over IPv6")
def _() -> Observation:
    return each(PEERS6, lambda peer: ping(app6, peer.address6))


@row("ping of 4,000 bytes")
def _() -> Observation:
    return each(PEERS_AND_OUTSIDE, lambda peer: ping(app, peer.address, 4000))


@row("ping from a raw socket")
def _() -> Observation:
    def is_answered(peer: Place) -> bool:
        raw = app.socket(socket.SOCK_RAW, protocol=socket.IPPROTO_ICMP)
        raw.connect((peer.address, 0))
        checksum = 0xFFFF - (ECHO_REQUEST << 8)
        raw.send(struct.pack("!BxH4x", ECHO_REQUEST, checksum))
        # The type behind the IP header is 0 for a reply.
        return raw.recv(100)[20] == 0

    return each(PEERS_AND_OUTSIDE, is_answered)


@row("another IP protocol, such as VRRP, reaches a task")
def _() -> Observation:
    def arrives(peer: Task) -> bool:
        receiver = peer.socket(socket.SOCK_RAW, protocol=VRRP)
        app.socket(socket.SOCK_RAW, protocol=VRRP).sendto(b"advertisement", (peer.address, 0))
        return receiver.recv(100).endswith(b"advertisement")

    return each(PEERS, arrives)


@row("an Ethernet frame that is not IP reaches a task")
def _() -> Observation:
    def arrives(peer: Task) -> bool:
        receiver = peer.socket(socket.SOCK_DGRAM, socket.AF_PACKET, socket.htons(EXPERIMENTAL_ETHERTYPE))
        mac = peer.mac(peer.route_to(app.address)["dev"])
        destination = ("eth0", EXPERIMENTAL_ETHERTYPE, 0, 0, mac)
        app.socket(socket.SOCK_DGRAM, socket.AF_PACKET).sendto(bytes(50), destination)
        return receiver.recv(100) == bytes(50)

    return each(PEERS, arrives)


def arping(address: str) -> bool:
    link = app.socket(socket.SOCK_DGRAM, socket.AF_PACKET)
    link.bind(("eth0", ETHERTYPE_ARP))
    target = socket.inet_aton(address)
    # RFC 826: Ethernet, IPv4, their lengths, a request; then the sender and the target.
    request = struct.pack("!HHBBH", 1, 0x800, 6, 4, 1)
    request += app.mac("eth0") + socket.inet_aton(app.address) + bytes(6) + target
    link.sendto(request, ("eth0", ETHERTYPE_ARP, 0, 0, b"\xff" * 6))

    # These bytes hold the sender's IP address.
    while link.recv(100)[14:18] != target:
        pass
    return True


@row("`arping` to a task")
def _() -> Observation:
    return each(PEERS, lambda peer: arping(peer.address))


@row("`arping` to an unused address of the subnet")
def _() -> Observation:
    return arping(UNUSED_ADDRESS)


@row("a connection to an unused address of the subnet")
def _() -> Observation:
    client = app.socket(TCP)
    # ARP gives up after 3 s.
    client.settimeout(8)
    client.connect((UNUSED_ADDRESS, DUAL_STACK_PORT))
    return True


@row("a closed port")
def _() -> Observation:
    return each(PEERS_AND_OUTSIDE, lambda peer: reaches(app, peer.address, CLOSED_PORT))


@row("TTL with which a packet of TTL 255 reaches a task")
def _() -> Observation:
    return each(PEERS, lambda peer: ttl_on_arrival(peer, 255))


@row("a packet of TTL 1 reaches a task")
def _() -> Observation:
    return each(PEERS, lambda peer: ttl_on_arrival(peer, 1) > 0)


@row("`IP_TOS` arrives unchanged")
def _() -> Observation:
    # Expedited forwarding, and capable of ECN.
    tos = 0xBA
    return each(PEERS_AND_OUTSIDE, lambda peer: ancillary_data(peer, socket.IP_RECVTOS, (socket.IP_TOS, tos))[0] == tos)


@row("`IP_PKTINFO` gives the receiver's address")
def _() -> Observation:
    return each(PEERS, lambda peer: socket.inet_ntoa(ancillary_data(peer, IP_PKTINFO)[8:]) == peer.address)


def ask_with_option(peer: Task, option: int, value: int | bytes) -> Reply:
    client = app.socket(TCP)
    client.setsockopt(SOL_SOCKET, option, value)
    client.connect((peer.address, DUAL_STACK_PORT))
    return client.ask()


@row("a socket that is bound to `eth0` reaches a task")
def _() -> Observation:
    return each(PEERS, lambda peer: ask_with_option(peer, socket.SO_BINDTODEVICE, b"eth0"))


@row("a socket with `SO_DONTROUTE` reaches a task")
def _() -> Observation:
    return each(PEERS, lambda peer: ask_with_option(peer, socket.SO_DONTROUTE, 1))


@row("`TCP_MAXSEG` between tasks")
def _() -> Observation:
    return each(PEERS, lambda peer: app.connect(peer.address).getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG))


@row("a half-closed connection carries the response")
def _() -> Observation:
    def carries(peer: Place) -> bool:
        client, server = connected_pair(peer)
        client.shutdown(socket.SHUT_WR)
        has_ended = server.recv(1) == b""
        server.send(b"x")
        return has_ended and client.recv(1) == b"x"

    return each(PEERS_AND_OUTSIDE, carries)


@row("the peer of a socket that closes with `SO_LINGER` 0")
def _() -> Observation:
    def read_after_abort(peer: Place) -> str:
        client, server = connected_pair(peer)
        server.setsockopt(SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        server.close()
        return "data" if client.recv(1) else "closed"

    return each(PEERS_AND_OUTSIDE, read_after_abort)


@row("sizes of the datagrams that `UDP_SEGMENT` sends, as for QUIC")
def _() -> Observation:
    def sizes(peer: Place) -> str:
        receiver = peer.bind(UDP)
        sender = app.connect(peer.address, receiver.port(), UDP)
        sender.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, 1200)
        sender.send(bytes(3000))
        return " ".join(str(len(receiver.recv(4000))) for _ in range(3))

    return each(PEERS_AND_OUTSIDE, sizes)


@row("a datagram to another node that must not be fragmented")
def _() -> Observation:
    client = app.connect(far.address, kind=UDP)
    client.setsockopt(IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DO)
    # The headers of IPv4 and UDP take 28 bytes.
    largest = app.link("eth0")["mtu"] - 28
    return each({"of the MTU": largest, "a byte more": largest + 1}, client.ask)


@row("a datagram of 8 kB from a task")
def _() -> Observation:
    return each(PEERS_AND_OUTSIDE, lambda peer: large_datagram(app, peer.address))


@ipv6_row("a datagram of 8 kB between tasks over IPv6")
def _() -> Observation:
    return each(PEERS6, lambda peer: large_datagram(app6, peer.address6))


@row("a datagram of 8 kB to a host-mode port")
def _() -> Observation:
    return large_datagram(outside, n1.address, HOST_PORT)


@row("an upload of 300 kB from a task")
def _() -> Observation:
    return each(PEERS_AND_OUTSIDE, lambda peer: app.connect(peer.address).ask(300_000))
