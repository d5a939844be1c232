"""`limiting_ca.py CERTIFICATE` refuses as a CA over its limit does (RFC 8555 6.6), which pebble never is."""

import json
import ssl
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer


class Handler(BaseHTTPRequestHandler):
    def answer(self, status: int, body: dict[str, object]) -> None:
        text = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Replay-Nonce", "nonce")
        self.send_header("Retry-After", "7200")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(text)

    def do_GET(self) -> None:
        self.answer(200, {key: f"https://{self.headers['Host']}/{key}" for key in ["newNonce", "newAccount", "newOrder"]})

    do_HEAD = do_GET

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.answer(429, {"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many", "status": 429})


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(f"{sys.argv[1]}.pem", f"{sys.argv[1]}.key")
server = HTTPServer(("", 14001), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
print("ready", flush=True)
server.serve_forever()
