"""A cloud provider's API. `PUT /ADDRESS` changes a route or a translation of the router on which it runs.

The file MODE says how it treats a call: `work`, `slow`, `fail`, or `hang` until the caller has gone.
`GET /` returns all calls so far.
"""

import json
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

# Longer than netd itself waits in a handover.
SLOW_SECONDS = 10

LISTEN, TOKEN, MODE, *TRANSLATED = sys.argv[1:]
calls: list[dict[str, object]] = []
translations: dict[str, str] = {}
lock = threading.Lock()


def now_ms() -> int:
    return int(time.time() * 1000)


def forget_flows(address: str, former_target: str) -> None:
    """A provider translates each packet by itself. Linux remembers the target of a flow for up to two minutes after
    its last packet, and would send a client that happens to use the same port again to the former holder."""
    family = "ipv6" if ":" in address else "ipv4"
    flows = ["--family", family, "--orig-dst", address, "--reply-src", former_target]
    deleted = subprocess.run(["conntrack", "--delete", *flows], capture_output=True, text=True)
    # The exit status is also 1 if there was no flow.
    if "have been deleted" not in deleted.stderr:
        raise RuntimeError(f"cannot delete the flows to {address}: {deleted.stderr}")


def deliver(address: str, target: str) -> None:
    if address not in TRANSLATED:
        subprocess.run(["ip", "route", "replace", address, "via", target], check=True)
        return
    program = "ip6tables-legacy" if ":" in address else "iptables-legacy"
    former_target = translations.get(address)
    for action, to in [("-I", target), ("-D", former_target)]:
        if to:
            rule = ["PREROUTING", "-d", address, "-j", "DNAT", "--to-destination", to]
            subprocess.run([program, "-w", "-t", "nat", action, *rule], check=True)
    translations[address] = target
    if former_target and former_target != target:
        forget_flows(address, former_target)


class Api(BaseHTTPRequestHandler):
    def answer(self, status: int, text: str) -> None:
        self.send_response(status)
        self.end_headers()
        self.wfile.write(text.encode())

    def do_GET(self) -> None:
        self.answer(200, json.dumps(calls))

    def do_PUT(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        if self.headers["Authorization"] != TOKEN:
            self.answer(403, "wrong token")
            return
        with open(MODE) as file:
            mode = file.read().strip()
        address = self.path[1:]
        call: dict[str, object] = dict(form)
        call.update(address=address, caller=self.client_address[0], began_ms=now_ms(), ended_ms=None)
        calls.append(call)

        try:
            if mode == "slow":
                time.sleep(SLOW_SECONDS)
            if mode in ("work", "slow"):
                with lock:
                    deliver(address, form["target"])
                self.answer(200, "moved")
            elif mode == "fail":
                self.answer(500, f"the account {TOKEN} is over its quota")
            else:
                self.connection.recv(1)
        finally:
            call["ended_ms"] = now_ms()


server = ThreadingHTTPServer((LISTEN, 8000), Api)
print("ready", flush=True)
server.serve_forever()
