"""The resolvers outside the cluster, and enough of DNS's format (RFC 1035) to query a task's resolver directly."""

import socket
import struct
from collections import namedtuple
from contextlib import suppress

from probe import accept_forever, in_background

A, MX, TXT, AAAA, SRV, OPT = 1, 15, 16, 28, 33, 41
CODES = ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"]
HEADER = struct.Struct("!6H")
RESPONSE, TRUNCATED, RECURSION_DESIRED, RECURSION_AVAILABLE = 0x8000, 0x200, 0x100, 0x80
POINTER_TO_QUESTION = 0xC00C

Response = namedtuple("Response", "code flags records question first_ttl")

# The addresses of the resolvers that have received a query, by its name.
asked = {}


def encode_query(name, kind, edns_size=None):
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    edns = struct.pack("!BHHIH", 0, OPT, edns_size, 0, 0) if edns_size else b""
    return HEADER.pack(7, RECURSION_DESIRED, 1, 0, 0, bool(edns)) + labels + struct.pack("!BHH", 0, kind, 1) + edns


def read_name(message, offset):
    """Returns the labels before any pointer, and the offset behind the name."""
    labels = []
    while 0 < message[offset] < 64:
        end = offset + 1 + message[offset]
        labels.append(message[offset + 1 : end].decode())
        offset = end
    return ".".join(labels), offset + (2 if message[offset] else 1)


def decode_response(message):
    _, flags, _, records, _, _ = HEADER.unpack_from(message)
    question, end = read_name(message, HEADER.size)
    ttl = None
    if records:
        _, end = read_name(message, end + 4)
        _, _, ttl = struct.unpack_from("!HHI", message, end)
    return Response(CODES[flags & 15], flags, records, question, ttl)


def look_up(name, kind):
    if name == "broken.test":
        return "SERVFAIL", []
    if name == "refused.test":
        return "REFUSED", []
    if name not in ("nas", "wiki.corp.test") and not name.endswith(".known.test"):
        return "NXDOMAIN", []

    # 60 addresses take about 1,000 bytes.
    count = 60 if name.startswith("many") else 1
    data = {
        A: [bytes([198, 19, 1, 1 + number]) for number in range(count)],
        AAAA: [socket.inet_pton(socket.AF_INET6, "fd19:1::1")],
        TXT: [b"\5hello"],
        MX: [b"\0\1\4mail\4test\0"],
        SRV: [b"\0\1\0\1\0\x50\3www\4test\0"],
    }
    return "NOERROR", data.get(kind, [])


def respond(query, server, is_udp):
    identifier, *_, has_edns = HEADER.unpack_from(query)
    name, end = read_name(query, HEADER.size)
    (kind,) = struct.unpack_from("!H", query, end)
    asked.setdefault(name.lower(), set()).add(server)

    code, data = look_up(name.lower(), kind)
    flags = RESPONSE | RECURSION_DESIRED | RECURSION_AVAILABLE | CODES.index(code)
    records = [struct.pack("!HHHIH", POINTER_TO_QUESTION, kind, 1, 300, len(one)) + one for one in data]
    if is_udp and not has_edns and end + 4 + sum(map(len, records)) > 512:
        flags |= TRUNCATED
        records = []
    return HEADER.pack(identifier, flags, 1, len(records), 0, 0) + query[HEADER.size : end + 4] + b"".join(records)


def with_length(message):
    return struct.pack("!H", len(message)) + message


def serve_connection(connection, _client):
    with suppress(OSError), connection, connection.makefile("rb") as stream:
        while length := stream.read(2):
            query = stream.read(int.from_bytes(length, "big"))
            connection.sendall(with_length(respond(query, connection.getsockname()[0], is_udp=False)))


def serve_datagrams(server, is_dead):
    while True:
        query, client = server.recvfrom(4096)
        if not is_dead:
            server.sendto(respond(query, server.getsockname()[0], is_udp=True), client)


def start(address, is_dead=False):
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((address, 53))
    in_background(serve_datagrams, server, is_dead)
    if not is_dead:
        in_background(accept_forever, socket.create_server((address, 53)), serve_connection)
