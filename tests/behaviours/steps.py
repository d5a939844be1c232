"""Steps that rows of several subjects share."""

import errno
import socket
import struct
from contextlib import suppress
from ipaddress import ip_address, ip_network

import resolver
import scene
from places import UDP, LabError, Place, RemoteSocket, Reply, Task, family_of, holds_within
from probe import DUAL_STACK_PORT
from scene import NETWORKS, app, far, far6, n1, n2, near, near6, outside
from table import tcp_and_udp

# From linux/in.h. Python lacks these names.
IP_PKTINFO = 8
IP_MTU_DISCOVER = 10
IP_RECVTTL = 12
IP_MTU = 14
IP_PMTUDISC_DO = 2

ECHO_REQUEST, ECHO_REQUEST_V6 = 8, 128
CLOSED_PORT = 9
# The rows tell how a change ends, not how fast. On an emulated CPU, Swarm needs many seconds to remove a task.
SETTLING_SECONDS = 45

# The peers of the tasks `app` and `app6`.
PEERS = {"same node": near, "other node": far}
PEERS6 = {"same node": near6, "other node": far6}


def reaches(client: Place, address: str, port: int = DUAL_STACK_PORT) -> str:
    return tcp_and_udp(lambda kind: client.ask(address, port, kind))


def reaches_task(client: Place, server: Task, address: str, port: int = DUAL_STACK_PORT) -> str:
    """Like `reaches`, but `server` itself must reply. The hosts' probes answer on the same ports as a task's."""
    return tcp_and_udp(lambda kind: client.ask(address, port, kind).instance == server.instance())


def send_one_way(sender: RemoteSocket, receiver: RemoteSocket) -> bool:
    """Sends a datagram to a bound socket. Raises TimeoutError if it does not arrive.

    Rows about isolation need this, since a request also gets no answer if it arrives and only its reply is dropped.
    """
    sender.sendto(b"one way", receiver.getsockname())
    return receiver.recv(100) == b"one way"


def was_asked_outside(name: str) -> bool:
    """Says whether a resolver outside the cluster has received a query for `name`."""
    # A later query gives the earlier one time to arrive, and shows that queries are recorded.
    control = f"after.{name}.known.test"
    app.resolve(control)
    if control not in resolver.asked:
        raise LabError(f"the resolver has not recorded the query for {control}")
    return name in resolver.asked


def source_seen(client: Place, address: str, port: int = DUAL_STACK_PORT) -> str:
    """Says whose address a server sees when `client` asks it."""

    def observe(kind: int) -> str:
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


def ping(client: Place, address: str, size: int = 56) -> bool:
    """Pings as a user without privileges does. The kernel fills in the identifier and the checksum."""
    is_ipv6 = family_of(address) == socket.AF_INET6
    pinger = client.socket(UDP, family_of(address), socket.IPPROTO_ICMPV6 if is_ipv6 else socket.IPPROTO_ICMP)
    pinger.connect((address, 0))
    pinger.send(struct.pack("!B7x", ECHO_REQUEST_V6 if is_ipv6 else ECHO_REQUEST) + bytes(size))
    return len(pinger.recv(65535)) == 8 + size


def large_datagram(client: Place, address: str, port: int = DUAL_STACK_PORT) -> Reply:
    """Sends 8 kB, and repeats that once: the first datagram may only teach the sender the path's MTU."""
    try:
        return client.connect(address, port, UDP).ask(8000)
    except OSError as error:
        if not isinstance(error, TimeoutError) and error.errno != errno.EMSGSIZE:
            raise
    return client.connect(address, port, UDP).ask(8000)


def ignore_icmp_outside() -> None:
    """Lets the outside machine forget the MTUs of all paths, and learn none until the row ends."""
    outside.insert_rule("INPUT -p icmp -j DROP")
    outside.shell("ip route flush cache")


def kept_sockets_reach_new_task(task: Task, clients: list[RemoteSocket]) -> bool:
    """Replaces a task while UDP clients go on sending, as WireGuard does. Says whether all reach the new task."""
    for client in clients:
        client.ask()

    def keep_sending() -> None:
        for client in clients:
            with suppress(OSError):
                client.send(b"\n")

    successor = scene.replace(task, meanwhile=keep_sending)

    def hears_successor(client: RemoteSocket) -> bool:
        client.settimeout(0.5)
        client.send(b"\n")
        # The old task's replies come first.
        while not client.recv(100).startswith(successor.encode()):
            pass
        return True

    return all(holds_within(SETTLING_SECONDS, lambda: hears_successor(client)) for client in clients)
