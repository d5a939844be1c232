"""Who reaches whom, and with which source address: tasks, hosts, host-mode ports and the outside."""

from places import UDP, Place, Task, wait_for
from scene import DUAL_HOST_PORT, DUAL_HOST_PORT_OF_IPV4_SERVER, HOST_PORT, HOST_PORT_OF_IPV4_SERVER
from scene import app, app6, back, far, isolated, n1, n2, near, outside, stranger
from steps import PEERS, PEERS6, reaches, send_one_way, source_seen
from table import Observation, Observer, each, ipv6_row, row


@row("source address between tasks")
def _() -> Observation:
    return each(PEERS, lambda peer: source_seen(app, peer.address))


@ipv6_row("source address between tasks over IPv6")
def _() -> Observation:
    return each(PEERS6, lambda peer: source_seen(app6, peer.address6))


@row("source address from a task to the outside")
def _() -> Observation:
    return source_seen(app, outside.address)


@ipv6_row("source address from a task to the outside over IPv6")
def _() -> Observation:
    return source_seen(app6, outside.address6)


@row("source address from a task to its host")
def _() -> Observation:
    return source_seen(app, n1.address)


@row("source address from a task to another host")
def _() -> Observation:
    return source_seen(app, n2.address)


@row("a task keeps its source port towards the outside, as STUN expects")
def _() -> Observation:
    server = outside.bind(UDP)
    client = app.connect(outside.address, server.port(), UDP)
    client.send(b"x")
    _, (_, seen_port) = server.recvfrom(1)
    return seen_port == client.port()


@row("a task on an IPv4 network connects to an IPv6 address")
def _() -> Observation:
    return app.ask(outside.address6, kind=UDP)


def is_reachable(client: Place, task: Task, address: str) -> bool:
    """Says whether a datagram arrives at a task's address. The error would depend on the routers beyond the node."""
    sender = client.socket(UDP)
    receiver = task.bind(UDP, address)
    receiver.settimeout(1)
    try:
        return send_one_way(sender, receiver)
    except OSError:
        return False


@row("a task reaches a task of another network")
def _() -> Observation:
    peers = {"same node": stranger, "other node": far}
    return each(peers, lambda peer: is_reachable(app, peer, peer.address_in(back.subnet)))


@row("a host reaches a task's overlay address")
def _() -> Observation:
    return each(PEERS, lambda peer: is_reachable(n1, peer, peer.address))


@row("an outside machine with a route reaches a task's overlay address")
def _() -> Observation:
    outside.add("route", f"{app.address} via {n1.address}")
    return is_reachable(outside, app, app.address)


@row("a task on an internal network connects to its host or the outside")
def _() -> Observation:
    def try_to_reach(peer: Place) -> str:
        attempts: dict[str, Observer] = {
            "TCP": lambda: isolated.ask(peer.address),
            "UDP": lambda: send_one_way(isolated.socket(UDP), peer.bind(UDP, peer.address)),
        }
        return each(attempts, lambda attempt: attempt())

    return each({"host": n1, "outside": outside}, try_to_reach)


@row("a task reaches a link-local server beyond its host")
def _() -> Observation:
    outside.add("address", "169.254.77.1/32 dev lo")
    wait_for("the host to reach the server", lambda: n1.ask("169.254.77.1"))
    return app.ask("169.254.77.1")


@row("a host talks with an outside machine whose address lies in an overlay's subnet")
def _() -> Observation:
    machine = "10.77.1.200"
    outside.add("address", f"{machine}/32 dev lo")
    directions: dict[str, Observer] = {
        "in": lambda: outside.ask(n1.address, source=(machine, 0)),
        "out": lambda: n1.ask(machine),
    }
    return each(directions, lambda ask: ask())


@row("an outside machine whose address lies in another overlay's subnet reaches a host-mode port")
def _() -> Observation:
    machine = "10.77.2.200"
    outside.add("address", f"{machine}/32 dev lo")
    return outside.ask(n1.address, HOST_PORT, source=(machine, 0))


@row("source address from the outside to a host-mode port")
def _() -> Observation:
    return source_seen(outside, n1.address, HOST_PORT)


@row("source address from a host to its host-mode port")
def _() -> Observation:
    return source_seen(n1, n1.address, HOST_PORT)


@row("source address from 127.0.0.1 to a host-mode port")
def _() -> Observation:
    return source_seen(n1, "127.0.0.1", HOST_PORT)


@row("a host-mode port answers at `[::1]`")
def _() -> Observation:
    return reaches(n1, "::1", HOST_PORT)


@row("a task reaches a host-mode port at the node's address")
def _() -> Observation:
    clients = {"itself": near, "same network": app, "other network": stranger, "other node": far}
    return each(clients, lambda client: client.ask(n1.address, HOST_PORT))


@row("a task reaches a host-mode port at the node's address over UDP")
def _() -> Observation:
    clients = {"itself": near, "same network": app, "other network": stranger, "other node": far}
    return each(clients, lambda client: client.ask(n1.address, HOST_PORT, UDP))


@row("a host-mode port on a node without the task")
def _() -> Observation:
    return reaches(outside, n2.address, HOST_PORT)


@row("a program of the host can listen on a host-mode port")
def _() -> Observation:
    n1.listen(port=HOST_PORT)
    return True


@row("an IPv6 client reaches a host-mode port of an IPv4 network")
def _() -> Observation:
    ports = {"server on [::]": HOST_PORT, "server on 0.0.0.0": HOST_PORT_OF_IPV4_SERVER}
    return each(ports, lambda port: reaches(outside, n1.address6, port))


@ipv6_row("an IPv6 client reaches a server on `0.0.0.0` in an IPv6 network")
def _() -> Observation:
    return reaches(outside, n1.address6, DUAL_HOST_PORT_OF_IPV4_SERVER)


@ipv6_row("source address from an IPv6 client to a server on `[::]` in an IPv6 network")
def _() -> Observation:
    return source_seen(outside, n1.address6, DUAL_HOST_PORT)


@row("a client of a host-mode port that the host's `FORWARD` chain drops")
def _() -> Observation:
    wait_for("the port to answer without the rule", lambda: outside.ask(n1.address, HOST_PORT))
    n1.insert_rule(f"FORWARD -s {outside.address} -j DROP")
    return outside.ask(n1.address, HOST_PORT)
