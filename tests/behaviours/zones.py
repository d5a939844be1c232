"""The names that the resolvers outside the cluster know."""

import socket
import struct
from ipaddress import IPv4Address

from messages import Record, Type, encode_name

# The first addresses of every name that the resolvers know.
KNOWN_ADDRESS = "198.19.1.1"
KNOWN_ADDRESS6 = "fd19:1::1"

# Every name below these domains exists, and has records of all types.
WILDCARD_DOMAINS = (".known.test", ".corp.local")
# A public domain, which the cluster also uses for aliases. Only its negative answers have a SOA record.
DOMAIN = "example.test"
# 2 kB, as for a large DKIM key.
LONG_TEXT = (b"\xff" + b"k" * 255) * 8

DATA = {
    Type.A: IPv4Address(KNOWN_ADDRESS).packed,
    Type.AAAA: socket.inet_pton(socket.AF_INET6, KNOWN_ADDRESS6),
    Type.CAA: b"\0\5issueca.test",
    Type.DNSKEY: struct.pack("!HBB", 257, 3, 15) + bytes(32),
    Type.DS: struct.pack("!HBB", 1, 15, 2) + bytes(32),
    Type.HTTPS: b"\0\1\0",
    Type.MX: b"\0\1" + encode_name("mail.test"),
    Type.NAPTR: b"\0\1\0\1\1s\7SIP+D2U\0" + encode_name("sip.test"),
    Type.NS: encode_name("ns.test"),
    Type.PRIVATE_USE: b"anything",
    Type.PTR: encode_name("www.known.test"),
    Type.SOA: encode_name("ns.test") + encode_name("admin.test") + struct.pack("!5I", 1, 3600, 600, 86400, 300),
    Type.SRV: struct.pack("!3H", 1, 1, 80) + encode_name("www.test"),
    Type.SSHFP: b"\4\2" + bytes(32),
    Type.SVCB: b"\0\1\0",
    Type.TLSA: b"\3\1\1" + bytes(32),
    Type.TXT: b"\5hello",
}
# It has the form of a signature over an A record. Nothing in the lab validates it.
SIGNATURE = struct.pack("!HBBIIIH", Type.A, 15, 3, 300, 2**31, 0, 1) + encode_name("known.test") + bytes(64)

HOST = [Type.A, Type.AAAA, Type.TXT]
TYPES_BY_NAME = {
    "": [Type.NS],
    "test": [Type.NS, Type.SOA],
    "nas": HOST,
    "wiki.corp.test": HOST,
    "1.1.19.198.in-addr.arpa": [Type.PTR],
    DOMAIN: list(DATA),
    f"_acme-challenge.{DOMAIN}": [Type.TXT],
    f"cloud.{DOMAIN}": HOST,
    f"mail.{DOMAIN}": HOST,
    f"nas.{DOMAIN}": HOST,
}
CANONICAL_NAMES = {f"www.{DOMAIN}": "www.known.test", f"files.{DOMAIN}": f"cloud.{DOMAIN}"}
ERRORS = {"broken.test": "SERVFAIL", f"broken.{DOMAIN}": "SERVFAIL", "refused.test": "REFUSED"}


def records_of(name: str) -> list[Record]:
    """Returns all records of a name. The words in its first label, such as `many` in `many-tcp`, change them."""
    types = list(DATA) if name.endswith(WILDCARD_DOMAINS) else TYPES_BY_NAME.get(name, [])
    words = words_of(name)

    data = {record_type: [DATA[record_type]] for record_type in types}
    if "many" in words or "huge" in words:
        # 60 addresses take about 1,000 bytes, and 200 about 3,200.
        count = 60 if "many" in words else 200
        data[Type.A] = [(IPv4Address(KNOWN_ADDRESS) + number).packed for number in range(count)]
    if "loopback" in words:
        data[Type.A] = [IPv4Address("127.0.0.1").packed]
    if "long" in words:
        data[Type.TXT] = [LONG_TEXT]

    ttl = 0 if "fleeting" in words else 300
    return [Record(name, record_type, one, ttl) for record_type, several in data.items() for one in several]


def words_of(name: str) -> list[str]:
    return name.split(".")[0].split("-")


def look_up(name: str, record_type: int) -> tuple[str, list[Record], list[Record]]:
    """Returns the response code, the answers and the authority section."""
    if name in ERRORS:
        return ERRORS[name], [], []

    if target := CANONICAL_NAMES.get(name):
        link = Record(name, Type.CNAME, encode_name(target))
        code, answers, authority = ("NOERROR", [], []) if record_type == Type.CNAME else look_up(target, record_type)
        return code, [link, *answers], authority

    records = records_of(name)
    # As RFC 8482 allows, ANY gets the records of one type.
    wanted = Type.A if record_type == Type.ANY else record_type
    answers = [record for record in records if record.type == wanted]
    needs_soa = not answers and name.endswith(DOMAIN)
    return "NOERROR" if records else "NXDOMAIN", answers, [Record(DOMAIN, Type.SOA, DATA[Type.SOA])] * needs_soa
