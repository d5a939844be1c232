"""Enough of DNS's format (RFC 1035) for the outside resolvers, and to query a task's resolver directly."""

import struct
from enum import IntEnum
from typing import NamedTuple


class Type(IntEnum):
    """Record types, as registered with IANA."""

    A = 1
    NS = 2
    CNAME = 5
    SOA = 6
    PTR = 12
    MX = 15
    TXT = 16
    AAAA = 28
    SRV = 33
    NAPTR = 35
    OPT = 41
    DS = 43
    SSHFP = 44
    RRSIG = 46
    DNSKEY = 48
    TLSA = 52
    SVCB = 64
    HTTPS = 65
    ANY = 255
    CAA = 257
    PRIVATE_USE = 65280


CODES = ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"]
HEADER = struct.Struct("!6H")
RESPONSE, TRUNCATED, RECURSION_DESIRED, RECURSION_AVAILABLE, AUTHENTIC = 0x8000, 0x200, 0x100, 0x80, 0x20
# The type and the class, which follow the name in a question.
QUESTION_TAIL = struct.Struct("!HH")
# The type, class, TTL and length, which follow the name in a record.
RECORD_FIELDS = struct.Struct("!HHIH")
POINTER_TO_QUESTION = b"\xc0\x0c"
CLASS_IN = 1
# A flag in the place of an OPT record's TTL.
DNSSEC_OK = 0x8000
# The size of a datagram without EDNS.
PLAIN_SIZE = 512


class Record(NamedTuple):
    name: str
    type: Type
    data: bytes
    ttl: int = 300


class Query(NamedTuple):
    identifier: int
    # In lower case.
    name: str
    type: int
    # As the client has sent it.
    question: bytes
    edns_size: int | None
    wants_dnssec: bool


class Response(NamedTuple):
    code: str
    flags: int
    question: str
    answers: list[Record]
    authority: list[Record]


def encode_name(name: str) -> bytes:
    return b"".join(bytes([len(label)]) + label.encode() for label in name.split(".") if label) + b"\0"


def read_name(message: bytes, offset: int) -> tuple[str, int]:
    """Returns a name, which may be compressed, and the offset behind it."""
    labels = []
    while 0 < message[offset] < 64:
        end = offset + 1 + message[offset]
        labels.append(message[offset + 1 : end].decode())
        offset = end
    if message[offset] == 0:
        return ".".join(labels), offset + 1

    suffix, _ = read_name(message, int.from_bytes(message[offset : offset + 2], "big") & 0x3FFF)
    return ".".join([*labels, suffix]), offset + 2


def encode_opt(size: int, dnssec: bool) -> bytes:
    return b"\0" + RECORD_FIELDS.pack(Type.OPT, size, DNSSEC_OK if dnssec else 0, 0)


def encode_query(name: str, record_type: Type, edns_size: int | None = None, dnssec: bool = False) -> bytes:
    opt = encode_opt(edns_size, dnssec) if edns_size else b""
    question = encode_name(name) + QUESTION_TAIL.pack(record_type, CLASS_IN)
    return HEADER.pack(7, RECURSION_DESIRED, 1, 0, 0, bool(opt)) + question + opt


def decode_query(message: bytes) -> Query:
    identifier, *_, has_opt = HEADER.unpack_from(message)
    name, offset = read_name(message, HEADER.size)
    record_type, _ = QUESTION_TAIL.unpack_from(message, offset)
    end = offset + QUESTION_TAIL.size

    _, size, flags, _ = RECORD_FIELDS.unpack_from(message, end + 1) if has_opt else (0, None, 0, 0)
    return Query(identifier, name.lower(), record_type, message[HEADER.size : end], size, bool(flags & DNSSEC_OK))


def encode_response(query: Query, code: str, answers: list[Record], authority: list[Record], flags: int = 0) -> bytes:
    flags |= RESPONSE | RECURSION_DESIRED | RECURSION_AVAILABLE | CODES.index(code)
    opt = encode_opt(4096, query.wants_dnssec) if query.edns_size else b""

    message = HEADER.pack(query.identifier, flags, 1, len(answers), len(authority), bool(opt)) + query.question
    for record in answers + authority:
        message += POINTER_TO_QUESTION if record.name == query.name else encode_name(record.name)
        message += RECORD_FIELDS.pack(record.type, CLASS_IN, record.ttl, len(record.data)) + record.data
    return message + opt


def decode_response(message: bytes) -> Response:
    _, flags, _, answer_count, authority_count, _ = HEADER.unpack_from(message)
    question, offset = read_name(message, HEADER.size)
    offset += QUESTION_TAIL.size

    records = []
    # A truncated message may end within a record.
    for _ in range(0 if flags & TRUNCATED else answer_count + authority_count):
        name, offset = read_name(message, offset)
        record_type, _, ttl, length = RECORD_FIELDS.unpack_from(message, offset)
        offset += RECORD_FIELDS.size + length
        records.append(Record(name, Type(record_type), message[offset - length : offset], ttl))
    return Response(CODES[flags & 15], flags, question, records[:answer_count], records[answer_count:])


def with_length(message: bytes) -> bytes:
    return struct.pack("!H", len(message)) + message
