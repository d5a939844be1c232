"""A task on a node whose resolver is systemd-resolved. systemd-resolved.sh has that node's /etc/hosts."""

import socket

from lookups import each_library, each_type, query, resolve_with, summary
from messages import Type
from places import wait_for
from scene import far, n2
from table import Observation, row
from zones import DOMAIN, KNOWN_ADDRESS, KNOWN_ADDRESS6

STUB = "127.0.0.53"


def resolve(name: str) -> str:
    """Returns the addresses that the task gets, once the stub has shown that it serves /etc/hosts."""

    def serves_hosts_file() -> bool:
        answers = query(n2, f"cloud.{DOMAIN}", server=STUB).answers
        return [socket.inet_ntoa(record.data) for record in answers] == ["127.0.1.1"]

    wait_for("systemd-resolved", lambda: f"nameserver {STUB}" in n2.read("/etc/resolv.conf") and serves_hosts_file())
    words = {KNOWN_ADDRESS: "public IPv4", KNOWN_ADDRESS6: "public IPv6"}
    return each_library(lambda library: " and ".join(words.get(one, one) for one in resolve_with(far, library, name)))


@row("with systemd-resolved, an outside name")
def _() -> Observation:
    return resolve("stub.known.test")


@row("with systemd-resolved, outside records of the types CAA, HTTPS, MX, NS, SOA, SRV and TXT")
def _() -> Observation:
    types = [Type.CAA, Type.HTTPS, Type.MX, Type.NS, Type.SOA, Type.SRV, Type.TXT]
    return each_type(types, lambda record_type: summary(query(far, "stub.known.test", record_type)))


@row("with systemd-resolved, an outside name that the node's `/etc/hosts` has at 127.0.1.1")
def _() -> Observation:
    return resolve(f"cloud.{DOMAIN}")


@row("with systemd-resolved, a CNAME of such a name")
def _() -> Observation:
    # The stub looks for the target in /etc/hosts only once it has the CNAME in its cache.
    query(n2, f"files.{DOMAIN}", server=STUB)
    return resolve(f"files.{DOMAIN}")


@row("with systemd-resolved, a name that only the node's `/etc/hosts` has, at 127.0.1.1")
def _() -> Observation:
    return resolve("cloud")


@row("with systemd-resolved, an outside name that the node's `/etc/hosts` has at 198.19.2.2")
def _() -> Observation:
    return resolve(f"nas.{DOMAIN}")


@row("with systemd-resolved, an outside name whose public address is 127.0.0.1")
def _() -> Observation:
    return resolve("loopback.known.test")


@row("with systemd-resolved, an outside name without a dot")
def _() -> Observation:
    return resolve("nas")


@row("with systemd-resolved, an outside name below `.local`")
def _() -> Observation:
    return resolve("server.corp.local")


@row("with systemd-resolved, an unknown name")
def _() -> Observation:
    return resolve("nothing.test")
