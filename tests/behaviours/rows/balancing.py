"""Virtual addresses and the ingress."""

from ipaddress import ip_address, ip_network

from places import TCP, UDP, Place, Reply, Task
from probe import DUAL_STACK_PORT, IPV4_PORT, SocketAddress
from scene import INGRESS_PORT, INGRESS_PORT_OF_PAIR, SECOND_INGRESS_PORT, app, far, front, n1, n2, outside, web
from steps import CLOSED_PORT, ignore_icmp_outside, large_datagram, ping, reaches, reaches_task, source_seen
from table import Observation, balanced_row, each, tcp_and_udp

# Seen from the task of `web`.
CLIENTS = {"same node": app, "other node": far}
NODES = {"task's node": n1, "other node": n2}


def vip(service: str = "web") -> str:
    return app.resolve(service)[0]


def coexist(client: Place, source_port: int, first: SocketAddress, second: SocketAddress, kind: int = TCP) -> Reply:
    """Uses two connections from one source port in turn."""
    source = ("0.0.0.0", source_port)
    older = client.connect(*first, kind, source)
    older.ask()
    newer = client.connect(*second, kind, source)
    newer.ask()
    older.ask()
    return newer.ask()


@balanced_row("a service's name gives one address of the subnet, which no task has")
def _() -> Observation:
    [address] = app.resolve("pair")
    return ip_address(address) in ip_network(front.subnet) and address not in app.resolve("tasks.pair")


@balanced_row("addresses of `tasks.NAME` with two replicas")
def _() -> Observation:
    return len(app.resolve("tasks.pair"))


@balanced_row("ping to a VIP")
def _() -> Observation:
    return each(CLIENTS, lambda client: ping(client, vip()))


@balanced_row("a VIP leads to a port that is not published")
def _() -> Observation:
    return each(CLIENTS, lambda client: reaches_task(client, web, vip(), IPV4_PORT))


@balanced_row("a VIP answers on the published port's number")
def _() -> Observation:
    return app.ask(vip(), INGRESS_PORT)


@balanced_row("a closed port of a VIP")
def _() -> Observation:
    return each(CLIENTS, lambda client: reaches(client, vip(), CLOSED_PORT))


@balanced_row("source address through a VIP")
def _() -> Observation:
    return each(CLIENTS, lambda client: source_seen(client, vip()))


@balanced_row("a server behind a VIP sees its own address as the destination")
def _() -> Observation:
    listener = web.listen()
    far.connect(vip(), listener.port())
    return listener.accept().getsockname()[0] == web.address


@balanced_row("source address from a task to its own VIP")
def _() -> Observation:
    return source_seen(web, vip())


@balanced_row("a task reaches its own VIP on each of two networks")
def _() -> Observation:
    names = {"first": "web.back", "second": "web.front"}
    return each(names, lambda name: reaches_task(web, web, web.resolve(name)[0]))


@balanced_row("replicas that 30 connections reach, of two")
def _() -> Observation:
    def count_replicas(path: tuple[Place, str, int]) -> int:
        client, address, port = path
        return len({client.ask(address, port).instance for _ in range(30)})

    paths = {"VIP": (app, vip("pair"), DUAL_STACK_PORT), "ingress": (outside, n1.address, INGRESS_PORT_OF_PAIR)}
    return each(paths, count_replicas)


@balanced_row("connections to a VIP take strict turns")
def _() -> Observation:
    address = vip("pair")
    instances = [app.ask(address).instance for _ in range(24)]
    return all(one != following for one, following in zip(instances, instances[1:]))


@balanced_row("replicas that one UDP socket reaches through a VIP")
def _() -> Observation:
    client = app.connect(vip("pair"), kind=UDP)
    return len({client.ask().instance for _ in range(10)})


@balanced_row("a datagram of 8 kB to a VIP")
def _() -> Observation:
    return each(CLIENTS, lambda client: large_datagram(client, vip()))


@balanced_row("one source port connects to a VIP, and then also to its task")
def _() -> Observation:
    destinations = (vip(), DUAL_STACK_PORT), (web.address, DUAL_STACK_PORT)
    return each(CLIENTS, lambda client: coexist(client, 20001, *destinations))


@balanced_row("one source port connects to a task, and then also to its VIP")
def _() -> Observation:
    destinations = (web.address, DUAL_STACK_PORT), (vip(), DUAL_STACK_PORT)
    return each(CLIENTS, lambda client: coexist(client, 20002, *destinations))


@balanced_row("a source port connects to a task just after its connection to the VIP has closed")
def _() -> Observation:
    def ask_vip_then_task(client: Task) -> Reply:
        source = ("0.0.0.0", 20003)
        client.ask(vip(), source=source)
        return client.ask(web.address, source=source)

    return each(CLIENTS, ask_vip_then_task)


@balanced_row("one UDP socket asks a VIP and its task, and each reply has the right source")
def _() -> Observation:
    def has_right_sources(task: Task) -> bool:
        client = task.socket(UDP)
        for address in [vip(), web.address] * 2:
            client.sendto(b"\n", (address, DUAL_STACK_PORT))
            _, (source, _) = client.recvfrom(100)
            if source != address:
                return False
        return True

    return each(CLIENTS, has_right_sources)


@balanced_row("one source port connects to two ingress ports with the same target")
def _() -> Observation:
    destinations = (n2.address, INGRESS_PORT), (n2.address, SECOND_INGRESS_PORT)
    return tcp_and_udp(lambda kind: coexist(outside, 20004, *destinations, kind))


@balanced_row("one source port connects to the ingress port of two nodes")
def _() -> Observation:
    destinations = (n1.address, INGRESS_PORT), (n2.address, INGRESS_PORT)
    return tcp_and_udp(lambda kind: coexist(outside, 20005, *destinations, kind))


@balanced_row("source address from the outside to an ingress port")
def _() -> Observation:
    return each(NODES, lambda node: source_seen(outside, node.address, INGRESS_PORT))


@balanced_row("a server on an internal and an ordinary network answers at its ingress port")
def _() -> Observation:
    return reaches(outside, n1.address, INGRESS_PORT_OF_PAIR)


@balanced_row("a host reaches an ingress port at its own address")
def _() -> Observation:
    return each(NODES, lambda node: reaches(node, node.address, INGRESS_PORT))


@balanced_row("an ingress port answers at 127.0.0.1")
def _() -> Observation:
    return each(NODES, lambda node: reaches(node, "127.0.0.1", INGRESS_PORT))


@balanced_row("an ingress port answers at `[::1]`")
def _() -> Observation:
    return n1.ask("::1", INGRESS_PORT)


@balanced_row("an IPv6 client reaches an ingress port of an IPv4 network")
def _() -> Observation:
    return each(NODES, lambda node: reaches(outside, node.address6, INGRESS_PORT))


@balanced_row("a task reaches an ingress port at its node's address")
def _() -> Observation:
    return each({"itself": web, **CLIENTS}, lambda client: reaches(client, client.node.address, INGRESS_PORT))


@balanced_row("a task reaches an ingress port at another node's address")
def _() -> Observation:
    return each({"itself": web, "another task": app}, lambda client: reaches(client, n2.address, INGRESS_PORT))


@balanced_row("a datagram of 8 kB to an ingress port")
def _() -> Observation:
    return each(NODES, lambda node: large_datagram(outside, node.address, INGRESS_PORT))


@balanced_row("an upload of 300 kB to an ingress port, by a client that ignores ICMP")
def _() -> Observation:
    ignore_icmp_outside()
    return each(NODES, lambda node: outside.connect(node.address, INGRESS_PORT).ask(300_000))
