"""Steps of the rows about names: queries on the wire, and lookups through a real C library."""

import socket
from collections.abc import Callable

import messages
import scene
from messages import Response, Type
from places import UDP, Place, RemoteSocket, Task
from table import ERRORS, Observation, each

TASK_RESOLVER = "127.0.0.11"


def query(
    place: Place,
    name: str,
    record_type: Type = Type.A,
    kind: int = UDP,
    edns_size: int | None = None,
    server: str = TASK_RESOLVER,
) -> Response:
    return exchange(place.connect(server, 53, kind), messages.encode_query(name, record_type, edns_size), kind)


def exchange(client: RemoteSocket, message: bytes, kind: int = UDP) -> Response:
    if kind == UDP:
        client.send(message)
        return messages.decode_response(client.recv(65535))

    client.sendall(messages.with_length(message))
    length = int.from_bytes(client.recv(2), "big")
    response = b""
    while len(response) < length and (more := client.recv(length)):
        response += more
    if not response:
        raise ConnectionError("closed")
    return messages.decode_response(response)


def summary(response: Response) -> str:
    return "truncated" if response.flags & messages.TRUNCATED else f"{response.code}, {len(response.answers)} records"


def each_type(types: list[Type], observe: Callable[[Type], Observation]) -> str:
    return each({record_type.name: record_type for record_type in types}, observe)


def each_library(observe: Callable[[str], Observation]) -> str:
    return each({library: library for library in scene.COMPILERS}, observe)


def resolve_at_once(task: Task, library: str, names: list[str]) -> list[list[str] | socket.gaierror]:
    """Calls `getaddrinfo` of `glibc` or `musl` in one thread for each name. Returns the addresses, or the error."""
    results: list[list[str] | socket.gaierror] = []
    for line in task.shell(f"{scene.lookup_program(library)} {' '.join(names)}").splitlines():
        error, *addresses = line.split()
        results.append(sorted(addresses) or socket.gaierror(int(error), ERRORS.get(int(error), error)))
    return results


def resolve_with(task: Task, library: str, name: str) -> list[str]:
    [result] = resolve_at_once(task, library, [name])
    if isinstance(result, socket.gaierror):
        raise result
    return result
