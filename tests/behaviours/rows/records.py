"""Record types, for outside names and for the names of the cluster."""

import messages
import resolver
from lookups import TASK_RESOLVER, each_type, exchange, query, summary
from messages import Record, Response, Type
from places import TCP, UDP
from scene import app, proxy, stranger
from steps import was_asked_outside
from table import Observation, each, row, tcp_and_udp
from zones import DOMAIN, KNOWN_ADDRESS, LONG_TEXT

# Docker answers A, AAAA and MX for a name of the cluster. These are the other common types.
OTHER_TYPES = [Type.CAA, Type.CNAME, Type.HTTPS, Type.NS, Type.SOA, Type.SRV, Type.TXT]


def types_of(records: list[Record]) -> str:
    return " ".join(record.type.name for record in records)


def denial(response: Response) -> str:
    """Describes a response without answers. Clients learn the name's zone from its SOA record."""
    zones = [record.name or "the root" for record in response.authority if record.type == Type.SOA]
    return f"{summary(response)}, SOA of {' '.join(zones) or 'no zone'}"


def outside_has(name: str, types: list[Type]) -> str:
    """Says whether `app` gets exactly one record of each type, over both transports."""

    def has_record(record_type: Type) -> str:
        return tcp_and_udp(lambda kind: types_of(query(app, name, record_type, kind).answers) == record_type.name)

    return each_type(types, has_record)


@row("outside records of the types CAA, HTTPS, NAPTR, NS, SOA, SSHFP, SVCB and TLSA")
def _() -> Observation:
    types = [Type.CAA, Type.HTTPS, Type.NAPTR, Type.NS, Type.SOA, Type.SSHFP, Type.SVCB, Type.TLSA]
    return outside_has("types.known.test", types)


@row("an outside record of a type for private use")
def _() -> Observation:
    return outside_has("types.known.test", [Type.PRIVATE_USE])


@row("outside records of the types DNSKEY and DS")
def _() -> Observation:
    return outside_has("types.known.test", [Type.DNSKEY, Type.DS])


@row("an ANY query for an outside name")
def _() -> Observation:
    return tcp_and_udp(lambda kind: summary(query(app, "any.known.test", Type.ANY, kind)))


@row("records for an outside name that has a CNAME")
def _() -> Observation:
    return each_type([Type.A, Type.CNAME], lambda wanted: types_of(query(app, f"files.{DOMAIN}", wanted).answers))


@row("NS records of the root and of a top-level domain")
def _() -> Observation:
    return each({"root": "", "test": "test"}, lambda name: outside_has(name, [Type.NS]))


@row("the reverse name of an outside address")
def _() -> Observation:
    name, _, _ = app.call("library", "gethostbyaddr", KNOWN_ADDRESS)
    return str(name)


@row("an outside name without a record of that type")
def _() -> Observation:
    return denial(query(app, f"cloud.{DOMAIN}", Type.MX))


@row("an outside name that its zone lacks")
def _() -> Observation:
    return denial(query(app, f"absent.{DOMAIN}"))


@row("an outside TXT record of 2 kB arrives unchanged over TCP")
def _() -> Observation:
    return [record.data for record in query(app, "long.known.test", Type.TXT, TCP).answers] == [LONG_TEXT]


@row("a client that asks for DNSSEC gets the signature and the flag AD")
def _() -> Observation:
    # A cache must not serve the answer of this plain query.
    query(app, "signed.known.test")
    message = messages.encode_query("signed.known.test", Type.A, edns_size=1232, dnssec=True)
    response = exchange(app.connect(TASK_RESOLVER, 53, UDP), message)
    return types_of(response.answers) == "A RRSIG" and response.flags & messages.AUTHENTIC != 0


def count_outside_queries_of_three(name: str) -> int:
    for _ in range(3):
        query(app, name)
    return resolver.query_counts[name, Type.A]


@row("queries that reach the host's resolver, of three for a record with a TTL of 300 s")
def _() -> Observation:
    return count_outside_queries_of_three("thrice.known.test")


@row("queries that reach the host's resolver, of three for a record with a TTL of 0")
def _() -> Observation:
    return count_outside_queries_of_three("fleeting.known.test")


@row("an alias gives the task's address, also if it is an outside name")
def _() -> Observation:
    return each({name: name for name in proxy.aliases}, lambda name: app.resolve(name) == [proxy.address])


@row("an AAAA or MX query for an alias that is an outside domain")
def _() -> Observation:
    return each_type([Type.AAAA, Type.MX], lambda record_type: summary(query(app, DOMAIN, record_type)))


@row("an alias that is an outside domain keeps its CAA, HTTPS, NS, SOA, SRV and TXT records")
def _() -> Observation:
    return outside_has(DOMAIN, [Type.CAA, Type.HTTPS, Type.NS, Type.SOA, Type.SRV, Type.TXT])


@row("an ANY query for an alias that is an outside domain")
def _() -> Observation:
    return summary(query(app, DOMAIN, Type.ANY))


@row("an alias keeps its outside CNAME record")
def _() -> Observation:
    return outside_has(f"www.{DOMAIN}", [Type.CNAME])


@row("a task's host name keeps its outside TXT record, as for SPF")
def _() -> Observation:
    return app.resolve(f"mail.{DOMAIN}") == [proxy.address] and outside_has(f"mail.{DOMAIN}", [Type.TXT])


@row("an outside name below an alias")
def _() -> Observation:
    return outside_has(f"_acme-challenge.{DOMAIN}", [Type.TXT])


@row("the zone that an ACME client finds for the challenge of an alias")
def _() -> Observation:
    # As lego does: drop labels until a name has a SOA record.
    name = f"_acme-challenge.{DOMAIN}"
    while name and types_of(query(app, name, Type.SOA).answers) != "SOA":
        _, _, name = name.partition(".")
    return name or "none"


@row("a SOA query for a task's host name within an outside zone")
def _() -> Observation:
    return denial(query(app, f"mail.{DOMAIN}", Type.SOA))


@row("a TXT query for an alias for which the host's resolver answers SERVFAIL")
def _() -> Observation:
    return query(app, f"broken.{DOMAIN}", Type.TXT).code


@row("a TXT query for an alias with a dot that does not exist outside")
def _() -> Observation:
    return summary(query(app, "private.test", Type.TXT))


@row("an alias of another network gives the outside address")
def _() -> Observation:
    return stranger.resolve(DOMAIN) == [KNOWN_ADDRESS]


@row("a CAA, CNAME, HTTPS, NS, SOA, SRV or TXT query for a service, or an alias without a dot")
def _() -> Observation:
    def observe(name: str) -> str:
        return each_type(OTHER_TYPES, lambda record_type: summary(query(app, name, record_type)))

    return each({name: name for name in ["far", "tasks.far", "far.front", "cache"]}, observe)


@row("the host's resolver gets an HTTPS query for a service, or an alias without a dot")
def _() -> Observation:
    def is_leaked(name: str) -> bool:
        query(app, name, Type.HTTPS)
        return was_asked_outside(name)

    return each({name: name for name in ["proxy", "proxy.front", "tasks.cache"]}, is_leaked)
