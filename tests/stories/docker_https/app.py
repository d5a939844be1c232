"""A web application that starts slowly, keeps connections alive, and dies at SIGTERM in mid-request."""

import base64
import hashlib
import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# RFC 6455 1.3
WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def answer(self, body: bytes) -> None:
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        time.sleep(0.05)
        self.answer(self.rfile.read(int(self.headers["Content-Length"])))

    def do_GET(self) -> None:
        if self.headers["Upgrade"] == "websocket":
            self.echo()
        else:
            words = [os.environ["NETD_SERVICE"], self.headers["X-Forwarded-For"], self.headers["Host"]]
            self.answer(" ".join(words).encode())

    def echo(self) -> None:
        digest = hashlib.sha1((self.headers["Sec-WebSocket-Key"] + WEBSOCKET_GUID).encode()).digest()
        self.send_response_only(101)
        self.send_header("Connection", "Upgrade")
        self.send_header("Upgrade", "websocket")
        self.send_header("Sec-WebSocket-Accept", base64.b64encode(digest).decode())
        self.end_headers()
        # The client sends frames of one letter, with a mask of zeros.
        while frame := self.rfile.read(7):
            self.wfile.write(b"\x81\x01" + frame[6:])


time.sleep(1)
ThreadingHTTPServer.request_queue_size = 512
ThreadingHTTPServer(("", 8080), Handler).serve_forever()
