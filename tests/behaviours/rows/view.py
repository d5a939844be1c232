"""What a task sees of its network: devices, routes, neighbours and sysctls."""

import socket

from places import IpObject, Task
from scene import app, app6, dual, far, front, isolated, near, outside
from steps import IP_MTU, PEERS, ping, reaches
from table import Observation, each, ipv6_row, row


def device_names(task: Task) -> str:
    # Some kernels put idle tunnel devices, such as sit0, into every namespace.
    return " ".join(sorted(device["ifname"] for device in task.ip("link") if "UP" in device["flags"]))


def eth0_address(task: Task, family: str) -> IpObject:
    entries: list[IpObject] = task.ip(f"{family} address show eth0")[0]["addr_info"]
    return next(entry for entry in entries if entry["scope"] == "global")


def sysctls(task: Task, *names: str) -> str:
    return ", ".join(" ".join(task.read(f"/proc/sys/net/{name}").split()) for name in names)


@row("devices of a task on one network")
def _() -> Observation:
    return device_names(app)


@row("devices of a task on an internal network")
def _() -> Observation:
    return device_names(isolated)


@row("`eth0` has the overlay's address")
def _() -> Observation:
    return str(eth0_address(app, "-4")["local"]) == app.address


@row("kind, state and flags of `eth0`")
def _() -> Observation:
    device = app.link("eth0")
    return " ".join([device["linkinfo"]["info_kind"], device["operstate"], *device["flags"]])


@ipv6_row("prefix length of a task's address")
def _() -> Observation:
    return each({"IPv4": "-4", "IPv6": "-6"}, lambda family: int(eth0_address(app6, family)["prefixlen"]))


@row("broadcast address of `eth0`")
def _() -> Observation:
    return str(eth0_address(app, "-4").get("broadcast", "none"))


@row("MTU of `eth0`")
def _() -> Observation:
    return int(app.link("eth0")["mtu"])


@row("MTU towards the outside")
def _() -> Observation:
    return app.connect(outside.address).getsockopt(socket.IPPROTO_IP, IP_MTU)


@ipv6_row("the subnet has an on-link route")
def _() -> Observation:
    queries = {"IPv4": f"-4 route show {dual.subnet}", "IPv6": f"-6 route show {dual.subnet6}"}
    return each(queries, lambda query: any("gateway" not in route for route in app6.ip(query)))


@row("the subnet's route names the task's address as its source")
def _() -> Observation:
    return any(route.get("prefsrc") == app.address for route in app.ip(f"route show {front.subnet}"))


@row("number of default routes on two networks")
def _() -> Observation:
    return len(far.ip("route show default"))


@row("number of default routes on an internal network")
def _() -> Observation:
    return len(isolated.ip("route show default"))


@row("a socket to the outside has the overlay's address")
def _() -> Observation:
    return app.connect(outside.address).getsockname()[0] == app.address


@row("the default gateway answers ping")
def _() -> Observation:
    return ping(app, app.route_to(outside.address)["gateway"])


@row("the default gateway leads to the host's servers")
def _() -> Observation:
    return app.ask(app.route_to(outside.address)["gateway"]).instance == app.node.instance()


@row("the neighbour table has a peer's own MAC")
def _() -> Observation:
    def has_mac(peer: Task) -> bool:
        app.ask(peer.address)
        macs = [device["address"] for device in peer.ip("link") if "address" in device]
        return any(entry.get("lladdr") in macs for entry in app.ip(f"neighbour show {peer.address}"))

    return each(PEERS, has_mac)


@row("two tasks have different MACs")
def _() -> Observation:
    return app.mac("eth0") != near.mac("eth0")


@row("IPv6 addresses of a task on an IPv4 network")
def _() -> Observation:
    return " ".join("link-local" if one.startswith("fe80") else one for one in app.addresses() if ":" in one)


@ipv6_row("a task on an IPv6 network has a link-local address")
def _() -> Observation:
    return any(address.startswith("fe80") for address in app6.addresses())


@row("a task reaches itself on loopback and at its address")
def _() -> Observation:
    return each({"IPv4": "127.0.0.1", "IPv6": "::1", "own": app.address}, lambda address: reaches(app, address))


@row("`ip_unprivileged_port_start` and `ping_group_range`")
def _() -> Observation:
    return sysctls(app, "ipv4/ip_unprivileged_port_start", "ipv4/ping_group_range")


@row("`ip_local_port_range`, `tcp_keepalive_time`, `ip_default_ttl` and `somaxconn`")
def _() -> Observation:
    return sysctls(app, "ipv4/ip_local_port_range", "ipv4/tcp_keepalive_time", "ipv4/ip_default_ttl", "core/somaxconn")


@row("`disable_ipv6` of `eth0` on an IPv4 network")
def _() -> Observation:
    return sysctls(app, "ipv6/conf/eth0/disable_ipv6")
