"""`forged.py cut|layer|config|none ARCHITECTURE` uploads an image with this fault to this node's netd, and prints the last answer."""

import hashlib
import io
import json
import socket
import struct
import sys
import tarfile


def layer(name: str) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        archive.addfile(tarfile.TarInfo(name))
    return out.getvalue()


def part(content: bytes) -> bytes:
    return struct.pack(">Q", len(content)) + content


fault, architecture = sys.argv[1:]
root = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer('good')).hexdigest()}"]}
config = json.dumps({"os": "linux", "architecture": architecture, "config": {}, "rootfs": root}).encode()
name = f"netd.invalid/forged:{hashlib.sha256(config).hexdigest()}"
body = json.dumps({"name": name, "platform": f"linux/{architecture}"})
netd = socket.socket(socket.AF_UNIX)
netd.connect("/run/netd/netd.sock")
head = f"Host: netd\r\nConnection: upgrade\r\nUpgrade: netd-image\r\nContent-Length: {len(body)}"
netd.sendall(f"POST /v1/images/upload HTTP/1.1\r\n{head}\r\n\r\n{body}".encode())
assert netd.recv(4096).startswith(b"HTTP/1.1 101")
netd.sendall(
    {
        "cut": part(config) + part(layer("good"))[:-100],
        "layer": part(config) + part(layer("evil")),
        "config": part(config + b" "),
        "none": part(config) + part(layer("good")),
    }[fault]
)
netd.shutdown(socket.SHUT_WR)
print(netd.makefile().readlines()[-1])
