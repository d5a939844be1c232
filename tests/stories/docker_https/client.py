"""`client.py ROOT KIND` uses https://shop.test until SIGTERM, and then prints JSON. The last lines list the kinds."""

import http.client
import json
import signal
import ssl
import sys
import threading
import time

CONTEXT = ssl.create_default_context(cafile=sys.argv[1])
stop = threading.Event()
# The seconds that each successful request took.
done: list[float] = []
failed: list[tuple[float, str]] = []
serials: set[str] = set()


def connect() -> http.client.HTTPSConnection:
    connection = http.client.HTTPSConnection("shop.test", context=CONTEXT, timeout=10)
    connection.connect()
    connection.auto_open = 0
    serials.add(connection.sock.getpeercert()["serialNumber"])
    return connection


def post(kept: http.client.HTTPSConnection | None = None) -> None:
    """No proxy may repeat a POST, so this shows every loss."""
    began = time.monotonic()
    try:
        connection = kept or connect()
        connection.request("POST", "/", "order")
        answer = connection.getresponse()
        if (answer.status, answer.read()) != (200, b"order"):
            raise OSError(f"status {answer.status}")
        done.append(time.monotonic() - began)
    except (OSError, http.client.HTTPException) as error:
        failed.append((began, repr(error)))


def load(rate: int = 100) -> None:
    """`rate` requests a second, each on a new connection."""
    threads: list[threading.Thread] = []
    began = time.monotonic()
    print("ready", flush=True)
    while not stop.wait(began + len(threads) / rate - time.monotonic()):
        threads.append(threading.Thread(target=post))
        threads[-1].start()
    for thread in threads:
        thread.join()


def light_load() -> None:
    """For a front proxy that ends TLS. With its handshakes, the full rate would overload two cores."""
    load(30)


def keep_alive() -> None:
    connection = connect()
    print("ready", flush=True)
    while not stop.wait(0.2):
        post(connection)
    post(connection)


def reconnecting() -> None:
    """Like a pool of HTTP/1.1: sends requests without a pause, and connects again only when a response says so."""
    connection = connect()
    connection.auto_open = 1
    print("ready", flush=True)
    while not stop.wait(0.002):
        post(connection)


def websocket() -> None:
    sock = connect().sock
    sock.sendall(
        b"GET / HTTP/1.1\r\nHost: shop.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    assert sock.recv(4096).startswith(b"HTTP/1.1 101")
    print("ready", flush=True)
    stop.wait()
    sock.sendall(b"\x81\x81\0\0\0\0x")
    assert sock.recv(4096) == b"\x81\x01x"
    done.append(0)


signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=stop.set).start())
{
    "load": load,
    "light-load": light_load,
    "keep-alive": keep_alive,
    "reconnecting": reconnecting,
    "websocket": websocket,
}[sys.argv[2]]()
outage = max(failed)[0] - min(failed)[0] if failed else 0
errors = sorted({error for _, error in failed})
counts = {"done": len(done), "failed": len(failed), "serials": len(serials)}
print(json.dumps({**counts, "outage": outage, "slowest": max(done, default=0), "errors": errors}))
