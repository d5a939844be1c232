"""Runs in every task and on every host of the comparison, and makes the system calls that the rows ask for.

    probe.py host     takes calls on a TCP port, and passes on those for the host's tasks
    probe.py NAME     takes calls on a Unix socket, so a row may break the task's network

A probe obeys anybody, so it belongs only in a lab.
"""

import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from io import BufferedRWPair
from typing import Any

# An IP address and a port. The kernel appends two more fields for IPv6.
SocketAddress = tuple[str, int]
# The name of a method of `Session`, and then its arguments.
Call = tuple[object, ...]
# What the method has returned, or else what it has raised.
CallResult = tuple[Any, Exception | None]

CONTROL_PORT = 7000
# Has this file and the tasks' sockets. Each host has its own.
DIRECTORY = "/run/probes"
# Every probe answers TCP and UDP on these ports, with its instance, the client's address and the bytes received.
DUAL_STACK_PORT = 80
IPV4_PORT = 81

# Tells a task from its successor, and from other replicas.
INSTANCE = os.urandom(4).hex()


def in_background(function: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()


def accept_forever(listener: socket.socket, handler: Callable[[socket.socket, SocketAddress], None]) -> None:
    while True:
        in_background(handler, *listener.accept())


def reply_to(request: bytes, client: SocketAddress) -> bytes:
    return f"{INSTANCE} {client[0].removeprefix('::ffff:')} {len(request)}\n".encode()


def answer_lines(connection: socket.socket, client: SocketAddress) -> None:
    with suppress(OSError), connection, connection.makefile("rb") as lines:
        for line in lines:
            connection.sendall(reply_to(line, client))


def answer_datagrams(server: socket.socket) -> None:
    while True:
        with suppress(OSError):
            request, client = server.recvfrom(65535)
            server.sendto(reply_to(request, client), client)


def start_servers() -> None:
    for family, port in (socket.AF_INET6, DUAL_STACK_PORT), (socket.AF_INET, IPV4_PORT):
        listener = socket.create_server(("", port), family=family, dualstack_ipv6=family == socket.AF_INET6)
        in_background(accept_forever, listener, answer_lines)

        server = socket.socket(family, socket.SOCK_DGRAM)
        server.bind(("", port))
        in_background(answer_datagrams, server)


def exchange(channel: BufferedRWPair, call: Call) -> CallResult:
    """Sends a call to a probe, and returns its result and its exception, of which one is None."""
    channel.write(pickle.dumps(call))
    channel.flush()
    result, error = pickle.load(channel)
    return result, error


class Session:
    """The calls that a probe takes. A socket is named by its index in `sockets`."""

    def __init__(self) -> None:
        self.sockets: list[socket.socket] = []
        self.task_channels: dict[str, BufferedRWPair] = {}

    def instance(self) -> str:
        return INSTANCE

    def shell(self, script: str) -> tuple[int, str, str]:
        done = subprocess.run(["/bin/sh", "-ec", script], capture_output=True, text=True, timeout=600)
        return done.returncode, done.stdout, done.stderr

    def read(self, path: str) -> str:
        with open(path) as file:
            return file.read().strip()

    def install(self, path: str, program: bytes) -> None:
        with open(path, "wb") as file:
            file.write(program)
        os.chmod(path, 0o755)

    def library(self, function: str, *arguments: object) -> object:
        """Calls a function of the module `socket`, such as `getaddrinfo`."""
        return getattr(socket, function)(*arguments)

    def open(self, timeout: float, family: int, kind: int, protocol: int) -> int:
        return self.keep(socket.socket(family, kind, protocol), timeout)

    def accept(self, index: int) -> int:
        listener = self.sockets[index]
        return self.keep(listener.accept()[0], listener.gettimeout())

    def keep(self, new: socket.socket, timeout: float | None) -> int:
        new.settimeout(timeout)
        self.sockets.append(new)
        return len(self.sockets) - 1

    def method(self, index: int, name: str, *arguments: object) -> object:
        return getattr(self.sockets[index], name)(*arguments)

    def send_in_background(self, index: int, size: int) -> None:
        def send() -> None:
            with suppress(OSError):
                self.sockets[index].sendall(bytes(size))

        in_background(send)

    def forward(self, task: str, call: Call) -> CallResult:
        # A channel that fails is not put back, so the next call reaches the task's successor.
        channel = self.task_channels.pop(task, None)
        if channel is None:
            connection = socket.socket(socket.AF_UNIX)
            connection.connect(f"{DIRECTORY}/{task}")
            channel = connection.makefile("rwb")

        outcome = exchange(channel, call)
        self.task_channels[task] = channel
        return outcome


def take_calls(connection: socket.socket, _client: object) -> None:
    session = Session()
    with suppress(EOFError, OSError), connection, connection.makefile("rwb") as channel:
        while True:
            name, *arguments = pickle.load(channel)
            try:
                outcome: CallResult = getattr(session, name)(*arguments), None
            except Exception as error:
                outcome = None, error
            channel.write(pickle.dumps(outcome))
            channel.flush()


def main(name: str) -> None:
    # The first process of a container ignores the signals for which it has no handler.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    start_servers()

    if name == "host":
        control = socket.create_server(("", CONTROL_PORT))
    else:
        # Of several replicas, the last one keeps the name.
        control = socket.create_server(f"{DIRECTORY}/{INSTANCE}", family=socket.AF_UNIX)
        os.rename(f"{DIRECTORY}/{INSTANCE}", f"{DIRECTORY}/{name}")

    print("ready", flush=True)
    accept_forever(control, take_calls)


if __name__ == "__main__":
    main(sys.argv[1])
