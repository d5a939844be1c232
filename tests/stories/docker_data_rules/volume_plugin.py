"""A volume plug-in of Docker that keeps each volume in a directory. Usage: NAME ROOT SCOPE."""

import json
import os
import shutil
import socketserver
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path

NAME, ROOT, SCOPE = sys.argv[1], Path(sys.argv[2]), sys.argv[3]
# The user of the stores' images.
OWNER = 1000


def respond(call: str, name: str) -> dict[str, object]:
    directory = ROOT / name
    if call == "/Plugin.Activate":
        return {"Implements": ["VolumeDriver"]}
    if call == "/VolumeDriver.Capabilities":
        return {"Capabilities": {"Scope": SCOPE}}
    if call == "/VolumeDriver.List":
        return {"Volumes": [{"Name": path.name} for path in ROOT.iterdir()]}
    if call == "/VolumeDriver.Create":
        directory.mkdir(mode=0o700, exist_ok=True)
        os.chown(directory, OWNER, OWNER)
    if not directory.exists():
        return {"Err": "no such volume"}
    if call == "/VolumeDriver.Remove":
        shutil.rmtree(directory)
    return {"Volume": {"Name": name}, "Mountpoint": str(directory)}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}") or {}
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(json.dumps(respond(self.path, request.get("Name", ""))).encode())


ROOT.mkdir(exist_ok=True)
os.makedirs("/run/docker/plugins", exist_ok=True)
socket = Path(f"/run/docker/plugins/{NAME}.sock")
socket.unlink(missing_ok=True)
server = socketserver.ThreadingUnixStreamServer(str(socket), Handler)
print("ready", flush=True)
server.serve_forever()
