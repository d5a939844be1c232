"""The hosts, networks and services in which the rows run. Swarm and netd get the same flags."""

import shlex
from collections.abc import Callable
from pathlib import Path

import probe
import resolver
from places import Host, LabError, Network, Task, wait_for
from zones import DOMAIN

n1 = Host("n1", "198.18.0.11")
# In the rows of the part `direct`, its resolver is systemd-resolved.
n2 = Host("n2", "198.18.0.12")
# The lab's switch: the nodes' default gateway and resolver, and every machine beyond them.
outside = Host("outside", "198.18.0.1")
OWN_RESOLVER = "198.19.0.53"
DEAD_RESOLVER = "198.19.0.54"

front = Network("front", "10.77.1.0/24")
back = Network("back", "10.77.2.0/24")
dual = Network("dual", "10.77.3.0/24", "fd77:3::/64")
internal = Network("closed", "10.77.4.0/24", flags="--internal")
NETWORKS = [back, internal, dual, front]

# Published ports. They lead to a server on `[::]`, except for those of the server on `0.0.0.0`.
HOST_PORT, HOST_PORT_OF_IPV4_SERVER = 8080, 8081
DUAL_HOST_PORT, DUAL_HOST_PORT_OF_IPV4_SERVER = 8090, 8091
INGRESS_PORT, SECOND_INGRESS_PORT, INGRESS_PORT_OF_PAIR = 9080, 9081, 9090


def publish(mode: str, port: int, target: int = probe.DUAL_STACK_PORT) -> str:
    return "".join(f" -p mode={mode},published={port},target={target},protocol={name}" for name in ("tcp", "udp"))


def host_ports(port: int, port_of_ipv4_server: int) -> str:
    return publish("host", port) + publish("host", port_of_ipv4_server, probe.IPV4_PORT)


ROUTER = "--cap-add NET_ADMIN --sysctl net.ipv4.ip_forward=1"

# `app` is the client of most rows. `near` shares its node and `far` does not. `stranger` shares no network with it.
app = Task("app", n1, [front])
near = Task("near", n1, [front], host_ports(HOST_PORT, HOST_PORT_OF_IPV4_SERVER))
far = Task("far", n2, [front, back], "--hostname far-host")
vpn = Task("vpn", n1, [front], f"{ROUTER} --dns {OWN_RESOLVER} --dns-search corp.test --dns-option ndots:2")
gateway = Task("gateway", n2, [front], f"{ROUTER} --label netd.gateway=true")
stranger = Task("stranger", n1, [back], f"--dns {DEAD_RESOLVER} --dns {OWN_RESOLVER}")
isolated = Task("isolated", n1, [internal])
PROXY_ALIASES = ("cache", "private.test", DOMAIN, f"www.{DOMAIN}", f"broken.{DOMAIN}")
proxy = Task("proxy", n2, [front], f"--hostname mail.{DOMAIN}", aliases=PROXY_ALIASES)
app6 = Task("app6", n1, [dual])
near6 = Task("near6", n1, [dual], host_ports(DUAL_HOST_PORT, DUAL_HOST_PORT_OF_IPV4_SERVER))
far6 = Task("far6", n2, [dual])
WEB_PORTS = publish("ingress", INGRESS_PORT) + publish("ingress", SECOND_INGRESS_PORT)
web = Task("web", n1, [front, back], WEB_PORTS, has_vip=True)
pair = Task("pair", n2, [front, internal], "--replicas 2" + publish("ingress", INGRESS_PORT_OF_PAIR), has_vip=True)

# The services that the rows of each part use.
SERVICES = {
    "direct": [app, near, far, vpn, gateway, stranger, isolated, proxy],
    "ipv6": [app6, near6, far6],
    "balanced": [app, far, web, pair],
}

PROBE = f"/usr/bin/python3 -S {probe.DIRECTORY}/probe.py"
# The compiler for each C library. The tasks have their host's glibc, but no musl.
COMPILERS = {"glibc": "gcc -pthread", "musl": "musl-gcc -static"}


class Containers:
    """Runs services with the `docker` command, on Swarm or on netd."""

    # Swarm tries to pull before each start. With this name, the node itself refuses that at once.
    IMAGE = "localhost:1/probe:1"

    def __init__(self, socket: str) -> None:
        self.command = f"docker -H unix://{socket}"

    def prepare(self, node: Host) -> None:
        # The image has no programs, since the containers mount their host's /usr.
        node.shell(f"""
            mkdir -p /run/probe-image/etc; cd /run/probe-image
            for name in bin sbin lib lib64; do ln -s usr/$name $name; done
            echo 'hosts: files dns' >etc/nsswitch.conf
            tar -c --sort=name --mtime=@0 . | docker import - {self.IMAGE}""")

    def create_network(self, flags: str) -> None:
        n1.shell(f"{self.command} network create -d overlay {flags}")

    def network_flags(self, network: Network, aliases: tuple[str, ...]) -> str:
        return f"--network name={network.name}" + "".join(f",alias={alias}" for alias in aliases)

    def create_service(self, name: str, flags: str) -> None:
        # `docker service update` sorts the mounts. In another order, scaling would replace the tasks.
        mounts = f"--mount type=bind,src={probe.DIRECTORY},dst={probe.DIRECTORY}"
        mounts += " --mount type=bind,src=/usr,dst=/usr,readonly"
        flags += f" --name {name} --no-resolve-image {mounts}"
        n1.shell(f"{self.command} service create --detach {flags} {self.IMAGE} {PROBE} {name}")

    def unpublish_udp(self, task: Task, port: int) -> None:
        update(task, f"--publish-rm mode=host,published={port},target={probe.DUAL_STACK_PORT},protocol=udp")


class Processes:
    """Runs netd's services as processes in namespaces, for a guest without Docker."""

    command = "netctl"

    def prepare(self, node: Host) -> None:
        """Processes need no image."""

    def create_network(self, flags: str) -> None:
        n1.shell(f"netctl network create {flags}")

    def network_flags(self, network: Network, aliases: tuple[str, ...]) -> str:
        return f"--network {network.name}" + "".join(f" --alias {network.name}:{alias}" for alias in aliases)

    def create_service(self, name: str, flags: str) -> None:
        # netctl has flags where Docker's client needs labels.
        flags = flags.replace("--label netd.gateway=true", "--gateway")
        # What Docker gives a container by itself.
        flags += " --cap-drop ALL --cap-add NET_RAW --sysctl 'net.ipv4.ping_group_range=0 2147483647'"
        if "--hostname" not in flags:
            flags += f" --hostname {name}-host"
        n1.shell(f"netctl service create {name} --detach --behaviour swarm {flags} -- {PROBE} {name}")

    def unpublish_udp(self, task: Task, port: int) -> None:
        update(task, f"--publish-rm {port}/udp")


Runtime = Containers | Processes

# `prepare_hosts` replaces this with the runtime that the command line has chosen.
runtime: Runtime = Processes()


def prepare_hosts(chosen_runtime: Runtime) -> None:
    global runtime
    runtime = chosen_runtime

    outside.shell(f"ip address add {OWN_RESOLVER} dev lo; ip address add {DEAD_RESOLVER} dev lo")
    resolver.start(outside.address)
    resolver.start(OWN_RESOLVER)
    resolver.start(DEAD_RESOLVER, is_dead=True)

    source = shlex.quote(Path(probe.__file__).read_text())
    for node in n1, n2:
        wait_for(f"the probe of {node.name}", node.instance)
        node.shell(f"mkdir -p {probe.DIRECTORY}; printf %s {source} >{probe.DIRECTORY}/probe.py")
        runtime.prepare(node)


def lookup_program(library: str) -> str:
    return f"{probe.DIRECTORY}/lookup-{library}"


def install_lookup_programs() -> None:
    """Links lookup.c with each C library, and copies the programs to where the tasks see them."""
    source = Path(__file__).with_name("lookup.c")
    for library, compiler in COMPILERS.items():
        outside.shell(f"{compiler} -o /run/lookup {source}")
        for node in n1, n2:
            node.call("install", lookup_program(library), Path("/run/lookup").read_bytes())


def create_network(network: Network) -> None:
    ipv6 = f"--ipv6 --subnet {network.subnet6}" if network.subnet6 else ""
    runtime.create_network(f"{network.name} --subnet {network.subnet} {ipv6} {network.flags}")


def create_service(task: Task) -> None:
    flags = f"--constraint node.hostname=={task.node.name} --endpoint-mode {'vip' if task.has_vip else 'dnsrr'}"
    # Docker's client sorts the networks, and netctl does not.
    flags += "".join(f" {runtime.network_flags(network, task.aliases)}" for network in sorted(task.networks))
    runtime.create_service(task.name, f"{flags} {task.flags}")


def start_services(parts: list[str]) -> None:
    # Some services belong to two parts.
    tasks = list(dict.fromkeys(task for part in parts for task in SERVICES[part]))
    for network in NETWORKS:
        if any(network in task.networks for task in tasks):
            create_network(network)

    for task in tasks:
        create_service(task)
    if "direct" in parts:
        install_lookup_programs()
    for task in tasks:
        wait_until_running(task)
    for task in tasks:
        wait_until_served(task)


def wait_until_running(task: Task) -> None:
    try:
        wait_for(f"the task of {task.name}", task.instance)
    except LabError:
        print(n1.shell(f"{runtime.command} service ps {task.name}"), flush=True)
        raise


def wait_until_served(task: Task) -> None:
    """Waits until the tasks of both nodes reach a service by its name, and outside clients by its port."""
    replicas = 2 if task is pair else 1
    for client in app, far, app6, far6:
        if client.networks[0] in task.networks:
            wait_for(f"the name {task.name}", lambda: len(client.resolve(f"tasks.{task.name}")) == replicas)
            wait_for(f"{task.name} to answer", lambda: client.ask(client.resolve(task.name)[0]))

    published = {near: HOST_PORT, near6: DUAL_HOST_PORT, web: INGRESS_PORT, pair: INGRESS_PORT_OF_PAIR}
    if task in published:
        port = published[task]
        for node in [n1, n2] if task.has_vip else [task.node]:
            wait_for(f"port {port} of {node.name}", lambda: outside.ask(node.address, port))


def update(task: Task, flags: str) -> None:
    n1.shell(f"{runtime.command} service update {task.name} --detach {flags}")


def replace(task: Task, meanwhile: Callable[[], None]) -> str:
    """Updates a service, and calls `meanwhile` until the new task runs. Returns that task's instance."""
    old = task.instance()
    update(task, "--force")

    def is_replaced() -> bool:
        meanwhile()
        return task.instance() != old

    wait_for(f"a new task of {task.name}", is_replaced)
    task.forget_addresses()
    wait_until_served(task)
    return task.instance()
