"""Hosts and tasks as the rows see them: places in which to open sockets and run commands, through a probe."""

import json
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cached_property
from io import BufferedRWPair
from typing import Any, NamedTuple, cast

import probe
from probe import DUAL_STACK_PORT, Call, CallResult, SocketAddress

TCP = socket.SOCK_STREAM
UDP = socket.SOCK_DGRAM

# An emulated CPU needs minutes for a few containers.
SETUP_SECONDS = 300
REPORT_SECONDS = 20
POLL_SECONDS = 0.3

# A device, address, route, rule or neighbour, as `ip -json` prints it.
IpObject = dict[str, Any]
# The device, EtherType, packet type, hardware type and MAC. See packet(7).
LinkAddress = tuple[str, int, int, int, bytes]


class Reply(NamedTuple):
    """What a probe's server says about a request."""

    # Identifies the probe that has answered.
    instance: str
    # The source address that it has seen.
    client: str


class Network(NamedTuple):
    name: str
    subnet: str
    subnet6: str = ""
    flags: str = ""


class LabError(Exception):
    """The lab has failed. Unlike an OSError of a probe, this is never a row's answer."""


class CommandFailed(LabError):
    pass


class CurrentRow:
    # The seconds after which a socket has got no answer.
    timeout: float = 5
    # Closes the row's sockets and undoes its changes.
    cleanup = ExitStack()


def holds_within(seconds: float, condition: Callable[[], object]) -> bool:
    """Polls a condition for a row's answer. A socket's error means "not yet", but a failure of the lab is raised."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(OSError):
            if condition():
                return True
        time.sleep(POLL_SECONDS)
    return False


def wait_for(what: str, condition: Callable[[], object]) -> None:
    """Polls a precondition, also while its probe is away. Raises LabError if it never holds, so no row passes."""
    deadline = time.monotonic() + SETUP_SECONDS
    next_report = time.monotonic() + REPORT_SECONDS
    while time.monotonic() < deadline:
        try:
            if condition():
                return
            reason = "the condition is false"
        except (OSError, LabError) as error:
            reason = repr(error)

        if time.monotonic() > next_report:
            print(f"still waiting for {what}: {reason}", flush=True)
            next_report += REPORT_SECONDS
        time.sleep(POLL_SECONDS)
    raise LabError(f"waited in vain for {what}: {reason}")


def family_of(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


class RemoteSocket:
    """Has the methods of a socket, and calls them in its place."""

    def __init__(self, place: "Place", index: int) -> None:
        self.place = place
        self.index = index
        CurrentRow.cleanup.callback(self.close)

    def call(self, method: str, *arguments: object) -> Any:
        return self.place.call("method", self.index, method, *arguments)

    def bind(self, address: SocketAddress) -> None:
        self.call("bind", address)

    def listen(self) -> None:
        self.call("listen")

    def connect(self, address: SocketAddress) -> None:
        self.call("connect", address)

    def shutdown(self, how: int) -> None:
        self.call("shutdown", how)

    def close(self) -> None:
        self.call("close")

    def settimeout(self, seconds: float) -> None:
        self.call("settimeout", seconds)

    def setsockopt(self, level: int, option: int, value: int | bytes) -> None:
        self.call("setsockopt", level, option, value)

    def getsockopt(self, level: int, option: int) -> int:
        return cast(int, self.call("getsockopt", level, option))

    def getsockname(self) -> SocketAddress:
        return cast(SocketAddress, self.call("getsockname"))

    def send(self, data: bytes) -> None:
        self.call("send", data)

    def sendall(self, data: bytes) -> None:
        self.call("sendall", data)

    def sendto(self, data: bytes, address: SocketAddress | LinkAddress) -> None:
        self.call("sendto", data, address)

    def recv(self, size: int) -> bytes:
        return cast(bytes, self.call("recv", size))

    def recvfrom(self, size: int) -> tuple[bytes, SocketAddress]:
        return cast(tuple[bytes, SocketAddress], self.call("recvfrom", size))

    def accept(self) -> "RemoteSocket":
        return RemoteSocket(self.place, self.place.call("accept", self.index))

    def send_in_background(self, size: int) -> None:
        self.place.call("send_in_background", self.index, size)

    def port(self) -> int:
        return self.getsockname()[1]

    def ask(self, size: int = 1) -> Reply:
        """Sends `size` bytes to the probe's server to which this socket is connected, and returns the reply."""
        self.sendall(b"\n".rjust(size))
        line = self.recv(100).decode()
        if not line:
            raise ConnectionError("closed")

        instance, client, received = line.split()
        if int(received) != size:
            raise ConnectionError("cut short")
        return Reply(instance, client)


class Place(ABC):
    """A host or a task."""

    name: str

    @property
    @abstractmethod
    def address(self) -> str:
        """The IPv4 address at which peers reach this place."""

    @abstractmethod
    def exchange(self, call: Call) -> CallResult:
        """Carries a call to this place's probe."""

    def call(self, *call: object) -> Any:
        """Calls a method of `probe.Session` by its name, and raises here what it raises there."""
        try:
            result, error = self.exchange(call)
        except (OSError, EOFError) as failure:
            raise LabError(f"the probe in {self.name} does not answer: {failure!r}") from failure
        if error:
            raise error
        return result

    def instance(self) -> str:
        return cast(str, self.call("instance"))

    def shell(self, script: str) -> str:
        status, output, errors = cast(tuple[int, str, str], self.call("shell", script))
        if status != 0:
            raise CommandFailed(f"in {self.name}, `{script}` failed: {errors.strip()}")
        return output.strip()

    def change(self, script: str, undo: str) -> None:
        """Runs `script` now, and `undo` when the row ends."""
        self.shell(script)
        CurrentRow.cleanup.callback(self.shell, undo)

    def add(self, kind: str, description: str) -> None:
        """Adds an address, route or link until the row ends."""
        self.change(f"ip {kind} add {description}", undo=f"ip {kind} del {description}")

    def ip(self, arguments: str) -> list[IpObject]:
        return cast(list[IpObject], json.loads(self.shell(f"ip -json {arguments}")))

    def route_to(self, address: str) -> IpObject:
        return self.ip(f"route get {address}")[0]

    def link(self, device: str) -> IpObject:
        return self.ip(f"-details link show {device}")[0]

    def mac(self, device: str) -> bytes:
        return bytes.fromhex(self.link(device)["address"].replace(":", ""))

    def addresses(self) -> list[str]:
        return [address["local"] for device in self.ip("address") for address in device["addr_info"]]

    def address_in(self, subnet: str) -> str:
        devices = self.ip(f"address show to {subnet}")
        # `ip` prints an empty object for each address outside the subnet.
        return next(str(address["local"]) for device in devices for address in device["addr_info"] if address)

    def read(self, path: str) -> str:
        return cast(str, self.call("read", path))

    def resolve(self, name: str, family: int = socket.AF_INET) -> list[str]:
        found = self.call("library", "getaddrinfo", name.encode(), None, family, TCP)
        return sorted(address[0] for *_, address in found)

    def socket(self, kind: int, family: int = socket.AF_INET, protocol: int = 0) -> RemoteSocket:
        return RemoteSocket(self, self.call("open", CurrentRow.timeout, family, kind, protocol))

    def bind(self, kind: int, address: str = "0.0.0.0", port: int = 0) -> RemoteSocket:
        new = self.socket(kind, family_of(address))
        if port:
            new.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        new.bind((address, port))
        return new

    def listen(self, address: str = "0.0.0.0", port: int = 0) -> RemoteSocket:
        listener = self.bind(TCP, address, port)
        listener.listen()
        return listener

    def connect(
        self, address: str, port: int = DUAL_STACK_PORT, kind: int = TCP, source: SocketAddress | None = None
    ) -> RemoteSocket:
        new = self.bind(kind, *source) if source else self.socket(kind, family_of(address))
        new.connect((address, port))
        return new

    def ask(
        self, address: str, port: int = DUAL_STACK_PORT, kind: int = TCP, source: SocketAddress | None = None
    ) -> Reply:
        """Asks a probe's server over a new connection."""
        connection = self.connect(address, port, kind, source)
        reply = connection.ask()
        connection.close()
        return reply


class Host(Place):
    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self._address = address

    @property
    def address(self) -> str:
        return self._address

    @cached_property
    def address6(self) -> str:
        return self.address_in("fd18::/64")

    @cached_property
    def channel(self) -> BufferedRWPair:
        # Longer than the probe lets a shell command run.
        return socket.create_connection((self.address, probe.CONTROL_PORT), timeout=660).makefile("rwb")

    def exchange(self, call: Call) -> CallResult:
        return probe.exchange(self.channel, call)

    @cached_property
    def iptables(self) -> str:
        """The host's default variant of iptables, or the legacy one if the kernel cannot serve that."""
        try:
            self.shell("iptables -N TRIAL && iptables -X TRIAL")
        except CommandFailed:
            # User-Mode Linux has no nf_tables for IPv4.
            return "iptables-legacy"
        return "iptables"

    def insert_rule(self, rule: str, table: str = "filter") -> None:
        """Puts a rule first in its chain until the row ends."""
        command = f"{self.iptables} -w -t {table}"
        self.change(f"{command} -I {rule}", undo=f"{command} -D {rule}")


class Task(Place):
    """A service, and its task."""

    def __init__(
        self,
        name: str,
        node: Host,
        networks: list[Network],
        flags: str = "",
        has_vip: bool = False,
        aliases: tuple[str, ...] = (),
    ) -> None:
        self.name = name
        self.node = node
        self.networks = networks
        self.flags = flags
        self.has_vip = has_vip
        self.aliases = aliases

    def exchange(self, call: Call) -> CallResult:
        return cast(CallResult, self.node.call("forward", self.name, call))

    @cached_property
    def address(self) -> str:
        return self.address_in(self.networks[0].subnet)

    @cached_property
    def address6(self) -> str:
        return self.address_in(self.networks[0].subnet6)

    def forget_addresses(self) -> None:
        for name in "address", "address6":
            vars(self).pop(name, None)
