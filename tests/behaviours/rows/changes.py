"""What clients notice when networks and services change."""

import socket

import scene
from places import UDP, Network, Task, holds_within, wait_for
from probe import DUAL_STACK_PORT
from scene import HOST_PORT, INGRESS_PORT, INGRESS_PORT_OF_PAIR, app, n1, n2, near, outside, web
from steps import SETTLING_SECONDS, kept_sockets_reach_new_task
from table import Observation, Observer, balanced_row, each, outcome, row


@row("the administrator's `SNAT` rule decides a task's source address, also after a new network")
def _() -> Observation:
    address = "198.18.0.77"
    rule = f"POSTROUTING -d {outside.address} -p tcp --dport {DUAL_STACK_PORT} -j SNAT --to-source {address}"
    n1.add("address", f"{address}/32 dev lo")
    n1.insert_rule(rule, table="nat")
    before = app.ask(outside.address)

    # A node need not write a network's rules until it has a task of that network.
    network = Network("later", "10.77.5.0/24")
    task = Task("latecomer", n1, [network])
    scene.create_network(network)
    scene.create_service(task)
    scene.wait_until_running(task)
    wait_for("the new task to reach the outside", lambda: task.ask(outside.address))

    return each({"before": before, "after": app.ask(outside.address)}, lambda reply: reply.client == address)


@row("a UDP socket to a host-mode port reaches the new task after an update")
def _() -> Observation:
    client = outside.connect(n1.address, HOST_PORT, UDP)
    return kept_sockets_reach_new_task(near, [client])


@row("a UDP socket is still served after its host-mode port was unpublished")
def _() -> Observation:
    client = outside.connect(n1.address, HOST_PORT, UDP)
    client.ask()
    scene.runtime.unpublish_udp(near, HOST_PORT)
    wait_for("the port to close", lambda: outcome(lambda: outside.ask(n1.address, HOST_PORT, UDP)) != "yes")

    # The update may replace the task, and in that gap nobody is served. The TCP port shows that a task runs again.
    scene.wait_until_served(near)
    near.forget_addresses()

    def is_cut_off() -> bool:
        return all(outcome(client.ask) != "yes" for _ in range(3))

    client.settimeout(1)
    return not holds_within(SETTLING_SECONDS, is_cut_off)


@balanced_row("a UDP socket to a VIP or an ingress port reaches the new task after an update")
def _() -> Observation:
    clients = [app.connect(app.resolve("web")[0], kind=UDP), outside.connect(n2.address, INGRESS_PORT, UDP)]
    # Both share an answer, because Swarm loses the VIP's client only in some runs.
    return kept_sockets_reach_new_task(web, clients)


def twenty_in_a_row(expected: str, ask: Observer) -> bool:
    return holds_within(SETTLING_SECONDS, lambda: all(outcome(ask) == expected for _ in range(20)))


def scale_pair(replicas: int) -> None:
    def count_processes() -> int:
        # The brackets keep the pattern from matching this command itself.
        return int(n2.shell("grep -las 'probe[.]py.pair' /proc/[0-9]*/cmdline | wc -l"))

    n1.shell(f"{scene.runtime.command} service scale --detach pair={replicas}")
    wait_for("the tasks to end", lambda: count_processes() == replicas)
    wait_for("their names to go", lambda: count_addresses_of_pair() == replicas)


def count_addresses_of_pair() -> int:
    try:
        return len(app.resolve("tasks.pair"))
    except socket.gaierror as error:
        if error.errno not in (socket.EAI_NONAME, socket.EAI_NODATA):
            raise
        return 0


@balanced_row("a VIP answers 20 connections after one of its two tasks has gone")
def _() -> Observation:
    [vip] = app.resolve("pair")
    scale_pair(1)
    return twenty_in_a_row("yes", lambda: app.ask(vip))


@balanced_row("the VIP of a service without tasks refuses 20 connections in a row")
def _() -> Observation:
    [vip] = app.resolve("pair")
    scale_pair(0)
    return twenty_in_a_row("refused", lambda: app.ask(vip))


@balanced_row("the ingress port of a service without tasks refuses 20 connections in a row")
def _() -> Observation:
    scale_pair(0)
    return twenty_in_a_row("refused", lambda: outside.ask(n1.address, INGRESS_PORT_OF_PAIR))


@balanced_row("the name of a service without tasks resolves")
def _() -> Observation:
    scale_pair(0)
    return each({"NAME": "pair", "tasks.NAME": "tasks.pair"}, lambda name: bool(app.resolve(name)))
