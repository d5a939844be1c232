"""The resolver, as the C library and as programs with a DNS client of their own see it."""

import socket
import time
from contextlib import suppress

import messages
import resolver
from lookups import each_type, query, summary
from messages import Response, Type
from places import TCP, Task
from scene import OWN_RESOLVER, app, app6, far, far6, isolated, near, stranger, vpn
from steps import was_asked_outside
from table import Observation, each, ipv6_row, row, tcp_and_udp
from zones import KNOWN_ADDRESS


def first_ttl(response: Response) -> int | str:
    return response.answers[0].ttl if response.answers else "no record"


def resolv_conf(task: Task) -> str:
    lines = task.read("/etc/resolv.conf").splitlines()
    return ", ".join(sorted(line for line in lines if line and not line.startswith("#")))


@row("`/etc/resolv.conf`")
def _() -> Observation:
    return resolv_conf(app)


@row("`/etc/resolv.conf` with `--dns`, `--dns-search` and `--dns-option`")
def _() -> Observation:
    return resolv_conf(vpn)


@row("the forms of a service's name give its address on the shared network")
def _() -> Observation:
    names = ["far", "far.", "FAR", "tasks.far", "far.front", "tasks.far.front"]
    return each({name: name for name in names}, lambda name: app.resolve(name) == [far.address])


@row("a task's own host name gives its address")
def _() -> Observation:
    return app.resolve(app.call("library", "gethostname")) == [app.address]


@row("a peer's host name gives its address")
def _() -> Observation:
    return app.resolve("far-host") == [far.address]


@row("a peer's reverse name resolves to its address again")
def _() -> Observation:
    name, _, _ = app.call("library", "gethostbyaddr", far.address)
    return app.resolve(name) == [far.address]


@row("the reverse name of an unused address")
def _() -> Observation:
    return bool(app.call("library", "gethostbyaddr", "10.77.1.222"))


@ipv6_row("a service on an IPv6 network has both addresses")
def _() -> Observation:
    return app6.resolve("far6", socket.AF_UNSPEC) == [far6.address, far6.address6]


@row("a query for a service")
def _() -> Observation:
    return tcp_and_udp(lambda kind: summary(query(app, "near", Type.A, kind)))


@row("an AAAA or MX query for a service on an IPv4 network")
def _() -> Observation:
    return each_type([Type.AAAA, Type.MX], lambda record_type: summary(query(app, "near", record_type)))


@row("a TXT query for a service")
def _() -> Observation:
    return summary(query(app, "near", Type.TXT))


@row("TTL of a service's record")
def _() -> Observation:
    return first_ttl(query(app, "near"))


@row("a response repeats the question's case, and offers recursion")
def _() -> Observation:
    def is_proper(name: str) -> bool:
        response = query(app, name)
        return response.question == name and response.flags & messages.RECURSION_AVAILABLE != 0

    return each({"service": "nEaR", "outside": "cAsE.known.test"}, is_proper)


@row("the name of a service on another network")
def _() -> Observation:
    return bool(app.resolve("stranger"))


@row("the host's resolver is asked for a service on another network")
def _() -> Observation:
    query(app, "isolated")
    return was_asked_outside("isolated")


@row("an unknown name")
def _() -> Observation:
    return each({"with a dot": "nothing.test", "without a dot": "nothing"}, lambda name: bool(app.resolve(name)))


@row("a name without a dot that the host's resolver knows")
def _() -> Observation:
    return app.resolve("nas") == [KNOWN_ADDRESS]


@row("`host.docker.internal`")
def _() -> Observation:
    return bool(app.resolve("host.docker.internal"))


@row("outside records of the types A, AAAA, MX, SRV and TXT")
def _() -> Observation:
    types = [Type.A, Type.AAAA, Type.MX, Type.SRV, Type.TXT]
    return each_type(types, lambda record_type: summary(query(app, "www.known.test", record_type)))


@row("TTL of an outside record of 300 s")
def _() -> Observation:
    return first_ttl(query(app, "ttl.known.test"))


@row("the search list completes a short name")
def _() -> Observation:
    return vpn.resolve("wiki") == [KNOWN_ADDRESS]


@row("a service resolves in spite of a search list and `ndots:2`")
def _() -> Observation:
    return vpn.resolve("near") == [near.address]


@row("only the `--dns` server gets a query")
def _() -> Observation:
    vpn.resolve("own.known.test")
    return resolver.asked.get("own.known.test") == {OWN_RESOLVER}


@row("the host's resolver answers SERVFAIL")
def _() -> Observation:
    return query(app, "broken.test").code


@row("the host's resolver answers REFUSED")
def _() -> Observation:
    return query(app, "refused.test").code


@row("60 outside records over plain UDP")
def _() -> Observation:
    return summary(query(app, "many-plain.known.test"))


@row("60 outside records with EDNS or over TCP")
def _() -> Observation:
    responses = {
        "EDNS": query(app, "many-edns.known.test", edns_size=4096),
        "TCP": query(app, "many-tcp.known.test", kind=TCP),
    }
    return each(responses, summary)


@row("addresses that `getaddrinfo` returns of 60")
def _() -> Observation:
    return len(app.resolve("many.known.test"))


@row("an outside name on an internal network")
def _() -> Observation:
    return bool(isolated.resolve("secret.known.test"))


@row("the host's resolver is asked from an internal network")
def _() -> Observation:
    query(isolated, "leak.known.test")
    return was_asked_outside("leak.known.test")


@row("a dead first resolver delays every new name")
def _() -> Observation:
    # This query lets the node find out that the resolver is dead.
    with suppress(socket.gaierror):
        stranger.resolve("first.known.test")

    for number in range(3):
        start = time.monotonic()
        stranger.resolve(f"later{number}.known.test")
        if time.monotonic() - start < 0.9:
            return False
    return True
