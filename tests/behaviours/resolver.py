"""The resolvers outside the cluster. They answer from zones.py.

Words in a name's first label make a resolver misbehave for that name, as in `slow-7.known.test`:

    slow, sluggish   responds after 0.3 s, or after 3 s
    held             responds over UDP when a row sets `release`
    dead             never responds
    lossy            ignores the first query
    ancient          rejects EDNS with FORMERR
    oversize         sends a datagram of any size
    chopped          truncates a datagram within a record
    notcp            closes a TCP connection without a response
"""

import heapq
import select
import socket
import threading
import time
from collections import Counter
from contextlib import suppress

import zones
from messages import AUTHENTIC, PLAIN_SIZE, TRUNCATED, Query, Record, Type, decode_query, encode_response, with_length
from probe import SocketAddress, accept_forever, in_background

DELAYS = {"slow": 0.3, "sluggish": 3}
POLL_SECONDS = 0.05
# From asm-generic/socket.h. Python lacks this name.
SO_RCVBUFFORCE = 33

# The addresses of the resolvers that have received a query, by its name.
asked: dict[str, set[str]] = {}
# The number of queries, by name and type.
query_counts: Counter[tuple[str, int]] = Counter()
release = threading.Event()


def respond(query: Query, is_udp: bool) -> bytes:
    words = zones.words_of(query.name)
    if "ancient" in words and query.edns_size:
        return encode_response(query._replace(edns_size=None), "FORMERR", [], [])

    code, answers, authority = zones.look_up(query.name, query.type)
    is_signed = "signed" in words and query.wants_dnssec
    if is_signed:
        answers.append(Record(query.name, Type.RRSIG, zones.SIGNATURE))
    response = encode_response(query, code, answers, authority, AUTHENTIC if is_signed else 0)

    size = query.edns_size or PLAIN_SIZE
    if not is_udp or len(response) <= size or "oversize" in words:
        return response
    if "chopped" in words:
        return encode_response(query, code, answers, authority, TRUNCATED)[:size]
    return encode_response(query, code, [], [], TRUNCATED)


def receive(message: bytes, server: str) -> Query | None:
    """Records a query. Returns None if it gets no response."""
    query = decode_query(message)
    asked.setdefault(query.name, set()).add(server)
    query_counts[query.name, query.type] += 1

    words = zones.words_of(query.name)
    is_lost = "lossy" in words and query_counts[query.name, query.type] == 1
    return None if "dead" in words or is_lost else query


def delay_of(query: Query) -> float:
    return sum(DELAYS.get(word, 0) for word in zones.words_of(query.name))


def serve_connection(connection: socket.socket, _client: object) -> None:
    with suppress(OSError), connection, connection.makefile("rb") as stream:
        while length := stream.read(2):
            query = receive(stream.read(int.from_bytes(length, "big")), connection.getsockname()[0])
            if query is None:
                continue
            if "notcp" in zones.words_of(query.name):
                return
            time.sleep(delay_of(query))
            connection.sendall(with_length(respond(query, is_udp=False)))


def serve_datagrams(server: socket.socket, is_dead: bool) -> None:
    """Serves all queries in one thread, since a guest's slow CPU cannot start hundreds in time."""
    address = server.getsockname()[0]
    # A heap of responses, by the time at which they are due.
    delayed: list[tuple[float, bytes, SocketAddress]] = []
    held: list[tuple[float, bytes, SocketAddress]] = []

    while True:
        if select.select([server], [], [], POLL_SECONDS if delayed or held else None)[0]:
            message, client = server.recvfrom(4096)
            if not is_dead and (query := receive(message, address)):
                response = time.monotonic() + delay_of(query), respond(query, is_udp=True), client
                heapq.heappush(held if "held" in zones.words_of(query.name) else delayed, response)

        while held and release.is_set():
            heapq.heappush(delayed, held.pop())
        while delayed and delayed[0][0] <= time.monotonic():
            _, message, client = heapq.heappop(delayed)
            server.sendto(message, client)


def start(address: str, is_dead: bool = False) -> None:
    server = socket.socket(type=socket.SOCK_DGRAM)
    # The resolver itself must lose nothing of a burst.
    server.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 4 << 20)
    server.bind((address, 53))
    in_background(serve_datagrams, server, is_dead)
    if not is_dead:
        in_background(accept_forever, socket.create_server((address, 53), backlog=1024), serve_connection)
