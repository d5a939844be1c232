#!/usr/bin/env python3
"""A runner for netd in Python's standard library. docs/guides/api.md explains each request.

    orchestrator.py NAME

Runs the tasks that netd places on this node for services with "runner": NAME, and restarts those
that end. Tasks survive restarts of this program and of netd. It needs root, unshare and nsenter.
It ignores health checks, restart policies, host names and limits.
"""

import contextlib
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

RUNNER = sys.argv[1]
RECORDS = Path("/run") / f"netd-example-{RUNNER}"
AWAY = (OSError, http.client.HTTPException, json.JSONDecodeError)
# Runs in a new mount namespace, so that only the task sees its resolv.conf.
ENTER = 'mount --bind "$0" /etc/resolv.conf && exec nsenter "$@"'


class Refused(Exception):
    """netd answered with an error that a retry cannot cure."""


class Netd(http.client.HTTPConnection):
    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.connect(os.environ.get("NETD_SOCKET", "/run/netd/netd.sock"))


def call(method, path, body=None):
    """Repeats a request until netd answers. All requests of a runner are idempotent."""
    while True:
        with contextlib.suppress(*AWAY), contextlib.closing(Netd("netd")) as netd:
            netd.request(method, path, body and json.dumps(body))
            response = netd.getresponse()
            answer = json.load(response)
            if response.status == 200:
                return answer
            if not answer["retryable"]:
                raise Refused(answer["message"])
        time.sleep(0.2)


def start_time(pid):
    """Tells a process from a later one with the same id. None if it has ended."""
    with contextlib.suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return fields[19] if fields[0] != "Z" else None
    return None


class Slot(threading.Thread):
    """Makes the process of one slot match its assignment."""

    def __init__(self, task_id, wanted):
        super().__init__(daemon=True)
        self.id, self.wanted, self.report_again = task_id, wanted, True
        self.record = RECORDS / f"{task_id}.json"
        self.task = json.loads(self.record.read_text()) if self.record.exists() else None
        self.restarts = self.task["restarts"] if self.task else 0

    def run(self):
        while True:
            self.step(self.wanted)
            time.sleep(0.1)

    def step(self, wanted):
        if not self.task:
            if wanted:
                self.launch(wanted)
        elif not wanted or wanted["generation"] != self.task["generation"]:
            self.stop()
            self.finish("shutdown")
        elif not self.alive():
            self.fail("failed", "the process ended")
        elif self.report_again:
            self.report_again = False
            self.report("running")

    def alive(self):
        return self.task["started"] and start_time(self.task["pid"]) == self.task["started"]

    def report(self, state, message=""):
        status = {key: self.task[key] for key in ("generation", "restarts", "pid")}
        status |= {"state": state, "message": message, "log": str(RECORDS / f"{self.id}.log")}
        with contextlib.suppress(Refused):  # The service may be gone.
            call("PUT", f"/v1/tasks/{self.id}/status", status)

    def save(self):
        self.record.with_suffix(".new").write_text(json.dumps(self.task))
        self.record.with_suffix(".new").replace(self.record)

    def launch(self, wanted):
        self.task = wanted | {"restarts": self.restarts, "pid": None, "started": None}
        self.save()
        self.report("preparing")
        first, *further = wanted["networks"]
        attach = {"network": first, "further": further, "service": wanted["service"], "slot": wanted["slot"]}
        try:
            pid = self.spawn(call("PUT", f"/v1/endpoints/{self.id}", attach))
        except (Refused, OSError) as error:
            self.fail("rejected", str(error))
            return
        self.task |= {"pid": pid, "started": start_time(pid)}
        self.save()
        self.report("running")

    def spawn(self, endpoint):
        resolv_conf = RECORDS / f"{self.id}.resolv"
        resolv_conf.write_text(endpoint["resolv_conf"])
        enter = ["unshare", "--mount", "sh", "-c", ENTER, resolv_conf, f"--net={endpoint['netns']}", "--"]
        with open(RECORDS / f"{self.id}.log", "ab") as log:
            return subprocess.Popen(
                enter + self.task["command"],
                env={"PATH": os.environ["PATH"]} | self.task["env"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            ).pid

    def stop(self):
        with contextlib.suppress(Refused):
            call("POST", f"/v1/endpoints/{self.id}/drain")
        for number in (signal.SIGTERM, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError):
                if self.alive():
                    os.killpg(self.task["pid"], number)
            deadline = time.monotonic() + self.task["stop_grace_ms"] / 1000
            while self.alive() and time.monotonic() < deadline:
                time.sleep(0.02)

    def finish(self, state, message=""):
        with contextlib.suppress(Refused):
            call("DELETE", f"/v1/endpoints/{self.id}")
        self.report(state, message)
        self.record.unlink()
        self.task = None

    def fail(self, state, message):
        self.finish(state, message)
        self.restarts += 1
        time.sleep(1)


def assignments():
    """Yields this runner's tasks by id at each change. A stream that ends says nothing about them."""
    while True:
        with contextlib.suppress(*AWAY), contextlib.closing(Netd("netd")) as netd:
            netd.request("GET", f"/v1/watch?resource=assignments&runner={RUNNER}")
            response = netd.getresponse()
            if response.status != 200:
                print(json.load(response)["message"], file=sys.stderr)
            for line in response:
                yield {task["id"]: task for task in json.loads(line)["tasks"]}
        time.sleep(0.2)


def main():
    if "runners" not in call("GET", "/v1/version")["features"]:
        sys.exit("this netd has no named runners; upgrade it")
    RECORDS.mkdir(mode=0o700, exist_ok=True)
    found, slots = {record.stem for record in RECORDS.glob("*.json")}, {}
    for wanted in assignments():
        for slot in slots.values():
            # netd keeps reports in memory only, and this line may come from a restarted one.
            slot.wanted, slot.report_again = wanted.get(slot.id), True
        for task_id in (found | wanted.keys()) - slots.keys():
            slots[task_id] = Slot(task_id, wanted.get(task_id))
            slots[task_id].start()


if __name__ == "__main__":
    main()
