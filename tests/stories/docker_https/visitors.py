"""`visitors.py ROOT` uses https://shop.test until SIGTERM, and then prints JSON.

It sends GETs and POSTs in turn, and repeats none. Like a browser, it keeps a WebSocket open, and reopens it.
"""

import collections
import http.client
import json
import signal
import ssl
import sys
import threading
import time

REQUESTS_PER_SECOND = 10
CONTEXT = ssl.create_default_context(cafile=sys.argv[1])
stop = threading.Event()
has_websocket = threading.Event()
# The version that has answered, and the seconds that it took.
answers: list[tuple[str, float]] = []
failures: list[str] = []


def connect() -> http.client.HTTPSConnection:
    connection = http.client.HTTPSConnection("shop.test", context=CONTEXT, timeout=90)
    connection.connect()
    return connection


def request(method: str) -> None:
    began = time.monotonic()
    try:
        connection = connect()
        connection.request(method, "/", "order" if method == "POST" else None)
        response = connection.getresponse()
        if response.status != 200:
            raise OSError(f"status {response.status}")
        answers.append((response.read().decode(), time.monotonic() - began))
    except (OSError, http.client.HTTPException) as error:
        failures.append(f"{method}: {error!r}")


def hold_websocket() -> None:
    while not stop.wait(0.2):
        try:
            with connect().sock as sock:
                sock.sendall(
                    b"GET / HTTP/1.1\r\nHost: shop.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
                    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
                )
                if not sock.recv(4096).startswith(b"HTTP/1.1 101"):
                    failures.append("a WebSocket was refused")
                    continue
                has_websocket.set()
                sock.settimeout(None)
                while sock.recv(4096):
                    pass
        except OSError:
            # The WebSocket ends with its task.
            pass


signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=stop.set).start())
threading.Thread(target=hold_websocket, daemon=True).start()
has_websocket.wait()
print("ready", flush=True)

requests: list[threading.Thread] = []
while not stop.wait(1 / REQUESTS_PER_SECOND):
    requests.append(threading.Thread(target=request, args=["POST" if len(requests) % 2 else "GET"]))
    requests[-1].start()
for thread in requests:
    thread.join()

versions = collections.Counter(version for version, _ in answers)
slowest = max((seconds for _, seconds in answers), default=0)
print(json.dumps({"versions": versions, "slowest": slowest, "failures": collections.Counter(failures)}))
