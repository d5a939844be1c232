"""`two_platforms.py NAME OWN PRESENT` writes an OCI archive, as `docker pull --platform linux/PRESENT` leaves an image.

Its index lists s390x and the architecture OWN, but only the files of PRESENT exist.
"""

import hashlib
import io
import json
import sys
import tarfile

name, own, present = sys.argv[1:]
files: dict[str, bytes] = {"oci-layout": b'{"imageLayoutVersion": "1.0.0"}'}


def pack(members: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for path, content in members.items():
            member = tarfile.TarInfo(path)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def describe(kind: str, content: bytes, is_stored: bool) -> dict[str, object]:
    digest = hashlib.sha256(content).hexdigest()
    if is_stored:
        files[f"blobs/sha256/{digest}"] = content
    return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(content)}


def document(kind: str, fields: dict[str, object]) -> bytes:
    return json.dumps({"schemaVersion": 2, "mediaType": f"application/vnd.oci.image.{kind}", **fields}).encode()


def image(architecture: str) -> dict[str, object]:
    is_stored = architecture == present
    platform = {"os": "linux", "architecture": architecture}
    layer = describe("layer.v1.tar", pack({name: architecture.encode()}), is_stored)
    settings = {**platform, "config": {"Cmd": ["true"]}, "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}}
    config = describe("config.v1+json", json.dumps(settings).encode(), is_stored)
    manifest = document("manifest.v1+json", {"config": config, "layers": [layer]})
    return {**describe("manifest.v1+json", manifest, is_stored), "platform": platform}


index = describe("index.v1+json", document("index.v1+json", {"manifests": [image("s390x"), image(own)]}), True)
index["annotations"] = {"io.containerd.image.name": f"docker.io/library/{name}"}
files["index.json"] = document("index.v1+json", {"manifests": [index]})
sys.stdout.buffer.write(pack(files))
