"""Steps that rows of several subjects share."""

import socket
import struct
from contextlib import suppress
from ipaddress import ip_address, ip_network

import scene
from places import UDP, family_of, holds_within
from probe import DUAL_STACK_PORT
from scene import NETWORKS, far, n1, n2, near, outside
from table import tcp_and_udp

# From linux/in.h. Python lacks these names.
IP_PKTINFO, IP_MTU_DISCOVER, IP_RECVERR, IP_RECVTTL, IP_MTU = 8, 10, 11, 12, 14
IP_PMTUDISC_DO = 2

ECHO_REQUEST, ECHO_REQUEST_V6 = 8, 128
CLOSED_PORT = 9
# The rows tell how a change ends, not how fast. On an emulated CPU, Swarm needs many seconds to remove a task.
SETTLING_SECONDS = 45

# The peers of the task `app`.
PEERS = {"same node": near, "other node": far}


def reaches(client, address, port=DUAL_STACK_PORT, source=None):
    return tcp_and_udp(lambda kind: client.ask(address, port, kind, source))


def source_seen(client, address, port=DUAL_STACK_PORT):
    """Says whose address a server sees when `client` asks it."""

    def observe(kind):
        connection = client.connect(address, port, kind)
        seen = connection.ask().client
        if seen == connection.getsockname()[0]:
            return "the client's"
        if any(ip_address(seen) in ip_network(network.subnet) for network in NETWORKS):
            return "another one of the subnet"
        if seen in n1.addresses() or seen in n2.addresses():
            return "a node's"
        return "an internal one"

    return tcp_and_udp(observe)


def ping(client, address, size=56):
    """Pings as a user without privileges does. The kernel fills in the identifier and the checksum."""
    is_ipv6 = family_of(address) == socket.AF_INET6
    pinger = client.socket(UDP, family_of(address), socket.IPPROTO_ICMPV6 if is_ipv6 else socket.IPPROTO_ICMP)
    pinger.connect((address, 0))
    pinger.send(struct.pack("!B7x", ECHO_REQUEST_V6 if is_ipv6 else ECHO_REQUEST) + bytes(size))
    return len(pinger.recv(65535)) == 8 + size


def large_datagram(client, address, port=DUAL_STACK_PORT):
    """Sends 8 kB, and repeats that once: the first datagram may only teach the sender the path's MTU."""
    with suppress(OSError):
        return client.connect(address, port, UDP).ask(8000)
    return client.connect(address, port, UDP).ask(8000)


def ignore_icmp_outside():
    """Lets the outside machine forget the MTUs of all paths, and learn none until the row ends."""
    outside.insert_rule("INPUT -p icmp -j DROP")
    outside.shell("ip route flush cache")


def kept_sockets_reach_new_task(task, clients):
    """Replaces a task while UDP clients go on sending, as WireGuard does. Returns a check for one client."""
    for client in clients:
        client.ask()

    def keep_sending():
        for client in clients:
            with suppress(OSError):
                client.send(b"\n")

    successor = scene.replace(task, meanwhile=keep_sending)

    def hears_successor(client):
        client.settimeout(0.5)
        client.send(b"\n")
        # The old task's replies come first.
        while not client.recv(100).startswith(successor.encode()):
            pass
        return True

    return lambda client: holds_within(SETTLING_SECONDS, lambda: hears_successor(client))
