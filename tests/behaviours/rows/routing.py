"""Tasks with NET_ADMIN: VPN clients, routers, and Docker in Docker."""

import socket
import time
from contextlib import suppress

from messages import Type, encode_query
from places import UDP, CommandFailed, Task
from scene import OWN_RESOLVER, app, gateway, outside, vpn
from steps import ignore_icmp_outside, send_one_way, was_asked_outside
from table import Observation, each, row

REMOTE_SITE = "198.19.7.1"


def reaches_site_behind(router: Task, client: Task) -> Observation:
    router.add("address", f"{REMOTE_SITE}/32 dev lo")
    try:
        client.add("route", f"{REMOTE_SITE} via {router.address}")
    except CommandFailed:
        return "the route is refused"
    return client.ask(REMOTE_SITE).client == client.address


@row("a route through a task with the label `netd.gateway`")
def _() -> Observation:
    return reaches_site_behind(gateway, client=vpn)


@row("a route through a task without that label")
def _() -> Observation:
    return reaches_site_behind(vpn, client=gateway)


@row("a task sends from an address of the subnet that it has added itself")
def _() -> Observation:
    address = "10.77.1.201"
    vpn.add("address", f"{address}/32 dev eth0")
    return send_one_way(vpn.bind(UDP, address), app.bind(UDP, app.address))


@row("a download of 300 kB for an inner network with MTU 1500, from a server that ignores ICMP")
def _() -> Observation:
    # The task announces the segment size that a container inside it would announce.
    way_out = vpn.route_to(outside.address)
    vpn.add("route", f"{outside.address} via {way_out['gateway']} dev {way_out['dev']} onlink advmss 1460")
    ignore_icmp_outside()

    listener = outside.listen()
    client = vpn.connect(outside.address, listener.port())
    missing = 300_000
    listener.accept().send_in_background(missing)
    while missing and (data := client.recv(missing)):
        missing -= len(data)
    return missing == 0


@row("a query reaches the `--dns` server although the task's routes forbid it")
def _() -> Observation:
    vpn.add("route", f"unreachable {OWN_RESOLVER}")
    with suppress(socket.gaierror):
        vpn.resolve("forbidden.known.test.")
    return was_asked_outside("forbidden.known.test")


@row("a query reaches a `--dns` server that only the task's routes lead to")
def _() -> Observation:
    vpn.add("address", f"{OWN_RESOLVER}/32 dev lo")
    server = vpn.bind(UDP, OWN_RESOLVER, 53)
    vpn.connect("127.0.0.11", 53, UDP).send(encode_query("tunnel.known.test", Type.A))
    return b"tunnel" in server.recv(512).lower()


@row("a task's changes of its routes, rules and devices last")
def _() -> Observation:
    # These are not undone, so no later row uses the two tasks.
    vpn.shell("ip route del default; ip rule add priority 50 to 198.19.8.0/24 prohibit")
    gateway.shell("ip route replace default dev lo; ip link set eth0 mtu 1300")

    # No event tells that nothing was repaired. netd examines a changed namespace within 10 s.
    time.sleep(12)
    checks = {
        "deleted default route": not vpn.ip("route show default"),
        "own default route": gateway.route_to(outside.address)["dev"] == "lo",
        "rule": any(rule.get("dst") == "198.19.8.0" for rule in vpn.ip("rule show priority 50")),
        "MTU": gateway.link("eth0")["mtu"] == 1300,
    }
    return each(checks, bool)
