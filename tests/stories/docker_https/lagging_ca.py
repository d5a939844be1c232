"""`lagging_ca.py CERTIFICATE PEBBLE` stands before pebble, and fails as a CA with lagging replicas does.

The first request for the directory gets a load balancer's 503. The first requests for an order, an authorization and
a certificate get 404. pebble builds its URLs from the header Host, so all later requests pass here too.
"""

import http.client
import json
import ssl
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

NOT_FOUND = json.dumps({"type": "urn:ietf:params:acme:error:malformed", "detail": "not found", "status": 404})
faults = {
    "dir": (503, "<html>try again</html>"),
    "my-order": (404, NOT_FOUND),
    "authZ": (404, NOT_FOUND),
    "certZ": (404, NOT_FOUND),
}


class Handler(BaseHTTPRequestHandler):
    def answer(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response(status)
        for name, value in headers:
            if name.lower() not in ["content-length", "transfer-encoding"]:
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        fault = faults.pop(self.path.split("/")[1], None)
        if fault:
            print("fault for", self.path, flush=True)
            self.answer(fault[0], [], fault[1].encode())
            return

        pebble = http.client.HTTPSConnection(sys.argv[2], context=ssl.create_default_context(cafile=certificate))
        pebble.request(self.command, self.path, body, dict(self.headers))
        response = pebble.getresponse()
        self.answer(response.status, response.getheaders(), response.read())

    do_GET = do_HEAD = do_POST


certificate = f"{sys.argv[1]}.pem"
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(certificate, f"{sys.argv[1]}.key")
server = HTTPServer(("", 14002), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
print("ready", flush=True)
server.serve_forever()
