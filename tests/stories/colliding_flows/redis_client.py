"""Holds a pool of connections to `redis`, and opens short ones to `tasks.redis`, for five minutes.

The argument is the key that it increments. Exits with 1 if a request fails, or if no two connections had one port.
"""

import collections
import socket
import sys
import time

SECONDS = 300
POOL = 50
DIRECT_PER_SECOND = 17


def connect(name: str) -> socket.socket:
    return socket.create_connection((socket.gethostbyname(name), 6379), timeout=10)


def increment(sock: socket.socket) -> int:
    sock.sendall(f"INCR {sys.argv[1]}\r\n".encode())
    reply = sock.recv(100)
    if not reply.startswith(b":"):
        raise OSError(f"Redis replied {reply!r}")
    return int(reply[1:])


# With the whole ephemeral range, about one run in ten would never draw a port of the pool.
with open("/proc/sys/net/ipv4/ip_local_port_range", "w") as ports:
    ports.write("40000 45999")

pool = [connect("redis") for _ in range(POOL)]
pool_ports = {sock.getsockname()[1] for sock in pool}
counts: collections.Counter[str] = collections.Counter()
start = time.monotonic()

while time.monotonic() < start + SECONDS:
    with connect("tasks.redis") as direct:
        counts["direct connections"] += 1
        counts["with a port of the pool"] += direct.getsockname()[1] in pool_ports
        increment(direct)

    increment(pool[counts["requests of the pool"] % POOL])
    counts["requests of the pool"] += 1
    time.sleep(max(0, start + counts["direct connections"] / DIRECT_PER_SECOND - time.monotonic()))

total = max(increment(sock) for sock in pool)
assert total == counts["direct connections"] + counts["requests of the pool"] + POOL, (total, counts)
assert counts["with a port of the pool"] > 0, counts
print(f"{dict(counts)}; none failed, and all {POOL} of the pool live")
