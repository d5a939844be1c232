"""Multicast and broadcast, with which programs find each other."""

import socket
import struct
from contextlib import suppress

from places import UDP, CurrentRow, RemoteSocket, Task
from probe import SocketAddress
from scene import app, app6, far6, gateway, near, near6, stranger
from table import Observation, each, ipv6_row, row

SSDP = "239.255.255.250"
GROUPS = {"mDNS": "224.0.0.251", "SSDP": SSDP}
BROADCASTS = {"subnet": "10.77.1.255", "limited": "255.255.255.255"}
MDNS6 = "ff02::fb"


def announce(sender: RemoteSocket, destination: str, receiver: RemoteSocket) -> SocketAddress:
    """Repeats an announcement, since a new membership may take a moment. Returns the source that arrives."""
    receiver.settimeout(CurrentRow.timeout / 4)
    for _ in range(4):
        sender.sendto(b"hello", (destination, receiver.port()))
        with suppress(TimeoutError):
            return receiver.recvfrom(10)[1]
    raise TimeoutError


def join(group: str, task: Task, interface: str) -> RemoteSocket:
    receiver = task.bind(UDP)
    membership = socket.inet_aton(group) + socket.inet_aton(interface)
    receiver.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
    return receiver


def multicast(peer: Task, group: str) -> bool:
    sender = app.socket(UDP)
    sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(app.address))
    return announce(sender, group, join(group, peer, peer.address))[0] == app.address


def broadcast(peer: Task, address: str) -> bool:
    sender = app.bind(UDP, app.address)
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    return announce(sender, address, peer.bind(UDP))[0] == app.address


def eth0_index(task: Task) -> bytes:
    return struct.pack("I", task.call("library", "if_nametoindex", "eth0"))


def multicast6(peer: Task) -> tuple[RemoteSocket, RemoteSocket, SocketAddress]:
    """Returns the sender's socket, the receiver's socket, and the source that arrived."""
    receiver = peer.bind(UDP, "::")
    membership = socket.inet_pton(socket.AF_INET6, MDNS6) + eth0_index(peer)
    receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, membership)

    sender = app6.socket(UDP, socket.AF_INET6)
    sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, eth0_index(app6))
    return sender, receiver, announce(sender, MDNS6, receiver)


@row("multicast reaches a task on the same node")
def _() -> Observation:
    return each(GROUPS, lambda group: multicast(near, group))


@row("multicast reaches a task on another node")
def _() -> Observation:
    return each(GROUPS, lambda group: multicast(gateway, group))


@row("multicast reaches a task of another network")
def _() -> Observation:
    return multicast(stranger, SSDP)


@row("multicast between programs that choose no interface")
def _() -> Observation:
    source = announce(app.socket(UDP), SSDP, join(SSDP, near, "0.0.0.0"))
    return source[0] in app.addresses()


@row("broadcast reaches a task on the same node")
def _() -> Observation:
    return each(BROADCASTS, lambda address: broadcast(near, address))


@row("broadcast reaches a task on another node")
def _() -> Observation:
    return each(BROADCASTS, lambda address: broadcast(gateway, address))


@ipv6_row("IPv6 multicast reaches a task on the same node")
def _() -> Observation:
    _, _, source = multicast6(near6)
    return source[0] in app6.addresses()


@ipv6_row("IPv6 multicast reaches a task on another node")
def _() -> Observation:
    _, _, source = multicast6(far6)
    return source[0] in app6.addresses()


@ipv6_row("the sender of IPv6 multicast gets a reply by unicast")
def _() -> Observation:
    sender, receiver, source = multicast6(near6)
    receiver.sendto(b"here", source)
    return sender.recv(10) == b"here"
