"""Resolvers that are slow, dead or truncating, and bursts of queries to them."""

import messages
import resolver
from lookups import TASK_RESOLVER, each_library, exchange, query, resolve_at_once, resolve_with, summary
from messages import Type
from places import TCP, UDP, RemoteSocket, Task, holds_within
from scene import app, near, vpn
from table import Observation, each, row
from zones import KNOWN_ADDRESS

THREADS = 100
# So many datagrams fit a socket's default buffer.
BATCH_SIZE = 100


def count_failures(task: Task, library: str, pattern: str, address: str = KNOWN_ADDRESS) -> int:
    """Looks a name up in each of many threads. `{}` in `pattern` stands for the thread's number."""
    results = resolve_at_once(task, library, [pattern.format(number) for number in range(THREADS)])
    return THREADS - sum(isinstance(result, list) and address in result for result in results)


def send_batch(task: Task, pattern: str) -> RemoteSocket:
    """Sends queries without waiting for their responses, and gives them time to reach the outside resolver."""
    names = [pattern.format(number) for number in range(BATCH_SIZE)]
    client = task.connect(TASK_RESOLVER, 53, UDP)
    for name in names:
        client.send(messages.encode_query(name, Type.A))
    holds_within(1, lambda: all(name in resolver.asked for name in names))
    return client


@row("an outside name whose resolver takes 3 s resolves with musl, which waits 5 s")
def _() -> Observation:
    return KNOWN_ADDRESS in resolve_with(app, "musl", "sluggish.known.test")


@row("an outside name whose first query is lost resolves with musl")
def _() -> Observation:
    return KNOWN_ADDRESS in resolve_with(app, "musl", "lossy.known.test")


@row("a query that the host's resolver never answers")
def _() -> Observation:
    client = app.connect(TASK_RESOLVER, 53, UDP)
    client.settimeout(15)
    return exchange(client, messages.encode_query("dead.known.test", Type.A)).code


@row("an outside name whose resolver rejects EDNS")
def _() -> Observation:
    return summary(query(app, "ancient.known.test"))


@row("200 outside records for a client that accepts 4,096 bytes")
def _() -> Observation:
    return summary(query(app, "huge.known.test", edns_size=4096))


@row("200 outside records over TCP")
def _() -> Observation:
    return summary(query(app, "huge-tcp.known.test", kind=TCP))


@row("addresses that `getaddrinfo` returns of 200, if the resolver truncates within a record")
def _() -> Observation:
    return len(app.resolve("huge-chopped.known.test"))


@row("addresses that `getaddrinfo` returns of 200, if the resolver never truncates")
def _() -> Observation:
    return len(app.resolve("huge-oversize.known.test"))


@row("60 outside records with EDNS from a resolver without TCP")
def _() -> Observation:
    return summary(query(app, "many-notcp.known.test", edns_size=4096))


@row("200 outside records with EDNS from a resolver without TCP")
def _() -> Observation:
    return summary(query(app, "huge-notcp.known.test", edns_size=4096))


@row("failed lookups of 100 at once, for a service")
def _() -> Observation:
    return each_library(lambda library: count_failures(app, library, "near", near.address))


@row("failed lookups of 100 at once, for one name of a slow resolver")
def _() -> Observation:
    return each_library(lambda library: count_failures(app, library, f"slow-{library}.known.test"))


@row("failed lookups of 100 at once, for different names of a slow resolver")
def _() -> Observation:
    return each_library(lambda library: count_failures(app, library, f"slow-{library}-{{}}.known.test"))


@row("failed lookups of 100 at once, for different names of a slow `--dns` server")
def _() -> Observation:
    return count_failures(vpn, "glibc", "slow-own-{}.known.test")


@row("failed lookups of 100 at once, for answers of a slow resolver that need TCP")
def _() -> Observation:
    # Without a cache, the second query over TCP is slow too, so all connections are open together.
    return count_failures(app, "glibc", "slow-many-fleeting.known.test")


@row("answers to 300 different queries that wait for the host's resolver together")
def _() -> Observation:
    try:
        clients = [send_batch(app, f"held-{batch}-{{}}.known.test") for batch in range(3)]
    finally:
        resolver.release.set()

    responses = [messages.decode_response(client.recv(512)) for client in clients for _ in range(BATCH_SIZE)]
    return sum(bool(response.answers) for response in responses)


@row("other names resolve while 200 queries wait for a dead zone")
def _() -> Observation:
    query(app, "earlier.known.test")
    for batch in range(2):
        send_batch(app, f"dead-{batch}-{{}}.known.test")

    names = {"known": "earlier.known.test", "new": "meanwhile.known.test", "service": "near"}
    return each(names, lambda name: bool(query(app, name).answers))
