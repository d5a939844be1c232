"""Hosts and tasks as the rows see them: places in which to open sockets and run commands, through a probe."""

import json
import socket
import time
from collections import namedtuple
from contextlib import ExitStack, suppress
from functools import cached_property, partial

import probe

TCP = socket.SOCK_STREAM
UDP = socket.SOCK_DGRAM

Reply = namedtuple("Reply", "instance client size")


class LabError(Exception):
    """The lab has failed. Unlike an OSError of a probe, this is never a row's answer."""


class CommandFailed(LabError):
    pass


class CurrentRow:
    # The seconds after which a socket has got no answer.
    timeout = 5
    # Closes the row's sockets and undoes its changes.
    cleanup = ExitStack()


def holds_within(seconds, condition):
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(OSError, LabError):
            if condition():
                return True
        time.sleep(0.3)
    return False


def wait_for(what, condition):
    # An emulated CPU needs minutes for a few containers.
    for _ in range(15):
        if holds_within(20, condition):
            return
        print(f"still waiting for {what}", flush=True)

    # This try lets its error out.
    try:
        if not condition():
            raise LabError(f"waited in vain for {what}")
    except OSError as error:
        raise LabError(f"waited in vain for {what}") from error


def family_of(address):
    return socket.AF_INET6 if ":" in address else socket.AF_INET


class RemoteSocket:
    """Has the methods of a socket, and calls them in its place."""

    def __init__(self, place, index):
        self.place = place
        self.index = index
        CurrentRow.cleanup.callback(self.close)

    def __getattr__(self, name):
        return partial(self.place.call, "method", self.index, name)

    def accept(self):
        return RemoteSocket(self.place, self.place.call("accept", self.index))

    def send_in_background(self, size):
        self.place.call("send_in_background", self.index, size)

    def port(self):
        return self.getsockname()[1]

    def ask(self, size=1):
        """Sends `size` bytes to the probe's server to which this socket is connected, and returns the reply."""
        self.sendall(b"\n".rjust(size))
        words = self.recv(100).decode().split()
        if not words:
            raise ConnectionError("closed")
        if int(words[2]) != size:
            raise ConnectionError("cut short")
        return Reply(*words)


class Place:
    def call(self, *call):
        try:
            result, error = self.exchange(call)
        except (OSError, EOFError) as failure:
            raise LabError(f"the probe in {self.name} does not answer: {failure!r}") from failure
        if error:
            raise error
        return result

    def shell(self, script):
        status, output, errors = self.call("shell", script)
        if status != 0:
            raise CommandFailed(f"in {self.name}, `{script}` failed: {errors.strip()}")
        return output.strip()

    def change(self, script, undo):
        """Runs `script` now, and `undo` when the row ends."""
        self.shell(script)
        CurrentRow.cleanup.callback(self.shell, undo)

    def add(self, kind, description):
        """Adds an address, route or link until the row ends."""
        self.change(f"ip {kind} add {description}", undo=f"ip {kind} del {description}")

    def ip(self, arguments):
        return json.loads(self.shell(f"ip -json {arguments}"))

    def route_to(self, address):
        return self.ip(f"route get {address}")[0]

    def addresses(self):
        return [address["local"] for device in self.ip("address") for address in device["addr_info"]]

    def address_in(self, subnet):
        devices = self.ip(f"address show to {subnet}")
        return next(address["local"] for device in devices for address in device["addr_info"] if address)

    def read(self, path):
        return self.call("read", path)

    def resolve(self, name, family=socket.AF_INET):
        found = self.call("library", "getaddrinfo", name.encode(), None, family, TCP)
        return sorted(entry[4][0] for entry in found)

    def socket(self, kind, family=socket.AF_INET, protocol=0):
        return RemoteSocket(self, self.call("open", CurrentRow.timeout, family, kind, protocol))

    def bind(self, kind, address="0.0.0.0", port=0):
        new = self.socket(kind, family_of(address))
        if port:
            new.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        new.bind((address, port))
        return new

    def listen(self, address="0.0.0.0", port=0):
        listener = self.bind(TCP, address, port)
        listener.listen()
        return listener

    def connect(self, address, port=probe.DUAL_STACK_PORT, kind=TCP, source=None):
        new = self.bind(kind, *source) if source else self.socket(kind, family_of(address))
        new.connect((address, port))
        return new

    def ask(self, *arguments, **options):
        """Asks a probe's server over a new connection. Takes the arguments of `connect`."""
        connection = self.connect(*arguments, **options)
        reply = connection.ask()
        connection.close()
        return reply


class Host(Place):
    def __init__(self, name, address):
        self.name = name
        self.address = address

    @cached_property
    def address6(self):
        return self.address_in("fd18::/64")

    @cached_property
    def channel(self):
        return socket.create_connection((self.address, probe.CONTROL_PORT), timeout=660).makefile("rwb")

    def exchange(self, call):
        return probe.exchange(self.channel, call)

    @cached_property
    def iptables(self):
        """The host's default variant of iptables, or the legacy one if the kernel cannot serve that."""
        try:
            self.shell("iptables -N TRIAL && iptables -X TRIAL")
        except CommandFailed:
            # User-Mode Linux has no nf_tables for IPv4.
            return "iptables-legacy"
        return "iptables"

    def insert_rule(self, rule, table="filter"):
        """Puts a rule first in its chain until the row ends."""
        command = f"{self.iptables} -w -t {table}"
        self.change(f"{command} -I {rule}", undo=f"{command} -D {rule}")


class Task(Place):
    """A service, and its task."""

    def __init__(self, name, node, networks, flags="", has_vip=False):
        self.name = name
        self.node = node
        self.networks = networks
        self.flags = flags
        self.has_vip = has_vip

    def exchange(self, call):
        return self.node.call("forward", self.name, call)

    @cached_property
    def address(self):
        return self.address_in(self.networks[0].subnet)

    @cached_property
    def address6(self):
        return self.address_in(self.networks[0].subnet6)

    def forget_addresses(self):
        for name in "address", "address6":
            vars(self).pop(name, None)
