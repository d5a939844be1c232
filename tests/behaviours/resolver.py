"""The resolvers outside the cluster, and enough of DNS's format (RFC 1035) to query a task's resolver directly."""

import socket
import struct
from contextlib import suppress
from ipaddress import IPv4Address
from typing import NamedTuple

from probe import accept_forever, in_background

A, MX, TXT, AAAA, SRV, OPT = 1, 15, 16, 28, 33, 41
CODES = ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"]
HEADER = struct.Struct("!6H")
RESPONSE, TRUNCATED, RECURSION_DESIRED, RECURSION_AVAILABLE = 0x8000, 0x200, 0x100, 0x80
POINTER_TO_QUESTION = 0xC00C
# The type and the class, which follow the name in a question.
QUESTION_TAIL_SIZE = 4

# The first address of every name that the resolvers know.
KNOWN_ADDRESS = "198.19.1.1"

# The addresses of the resolvers that have received a query, by its name.
asked: dict[str, set[str]] = {}


class Response(NamedTuple):
    code: str
    flags: int
    records: int
    question: str
    first_ttl: int | None


def encode_query(name: str, record_type: int, edns_size: int | None = None) -> bytes:
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    edns = struct.pack("!BHHIH", 0, OPT, edns_size, 0, 0) if edns_size else b""
    question = labels + struct.pack("!BHH", 0, record_type, 1)
    return HEADER.pack(7, RECURSION_DESIRED, 1, 0, 0, bool(edns)) + question + edns


def read_name(message: bytes, offset: int) -> tuple[str, int]:
    """Returns the labels before any pointer, and the offset behind the name."""
    labels = []
    while 0 < message[offset] < 64:
        end = offset + 1 + message[offset]
        labels.append(message[offset + 1 : end].decode())
        offset = end
    return ".".join(labels), offset + (2 if message[offset] else 1)


def decode_response(message: bytes) -> Response:
    _, flags, _, records, _, _ = HEADER.unpack_from(message)
    question, end = read_name(message, HEADER.size)
    ttl = None
    if records:
        _, end = read_name(message, end + QUESTION_TAIL_SIZE)
        _, _, ttl = struct.unpack_from("!HHI", message, end)
    return Response(CODES[flags & 15], flags, records, question, ttl)


def look_up(name: str, record_type: int) -> tuple[str, list[bytes]]:
    """Returns the response code, and the data of each record."""
    if name == "broken.test":
        return "SERVFAIL", []
    if name == "refused.test":
        return "REFUSED", []
    if name not in ("nas", "wiki.corp.test") and not name.endswith(".known.test"):
        return "NXDOMAIN", []

    # 60 addresses take about 1,000 bytes.
    count = 60 if name.startswith("many") else 1
    data = {
        A: [(IPv4Address(KNOWN_ADDRESS) + number).packed for number in range(count)],
        AAAA: [socket.inet_pton(socket.AF_INET6, "fd19:1::1")],
        TXT: [b"\5hello"],
        MX: [b"\0\1\4mail\4test\0"],
        SRV: [b"\0\1\0\1\0\x50\3www\4test\0"],
    }
    return "NOERROR", data.get(record_type, [])


def respond(query: bytes, server: str, is_udp: bool) -> bytes:
    identifier, *_, has_edns = HEADER.unpack_from(query)
    name, end = read_name(query, HEADER.size)
    (record_type,) = struct.unpack_from("!H", query, end)
    asked.setdefault(name.lower(), set()).add(server)

    code, data = look_up(name.lower(), record_type)
    flags = RESPONSE | RECURSION_DESIRED | RECURSION_AVAILABLE | CODES.index(code)
    records = [struct.pack("!HHHIH", POINTER_TO_QUESTION, record_type, 1, 300, len(one)) + one for one in data]
    if is_udp and not has_edns and end + QUESTION_TAIL_SIZE + sum(map(len, records)) > 512:
        flags |= TRUNCATED
        records = []

    question = query[HEADER.size : end + QUESTION_TAIL_SIZE]
    return HEADER.pack(identifier, flags, 1, len(records), 0, 0) + question + b"".join(records)


def with_length(message: bytes) -> bytes:
    return struct.pack("!H", len(message)) + message


def serve_connection(connection: socket.socket, _client: object) -> None:
    with suppress(OSError), connection, connection.makefile("rb") as stream:
        while length := stream.read(2):
            query = stream.read(int.from_bytes(length, "big"))
            connection.sendall(with_length(respond(query, connection.getsockname()[0], is_udp=False)))


def serve_datagrams(server: socket.socket, is_dead: bool) -> None:
    while True:
        query, client = server.recvfrom(4096)
        if not is_dead:
            server.sendto(respond(query, server.getsockname()[0], is_udp=True), client)


def start(address: str, is_dead: bool = False) -> None:
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((address, 53))
    in_background(serve_datagrams, server, is_dead)
    if not is_dead:
        in_background(accept_forever, socket.create_server((address, 53)), serve_connection)
