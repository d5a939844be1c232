"""Calls every route of two fresh nodes, and checks requests and answers against /v1/openapi.json.

Each write is repeated under its request id, and then under a new one.

Arguments: the socket and the address of the first node, the socket of the second.
"""

import base64
import http.client
import json
import re
import socket
import sys
import time
import uuid

from jsonschema import Draft202012Validator

FIRST, ADDRESS, SECOND = sys.argv[1:]
# These need a dead manager. The stories `autolock` and `quorum_recovery` have them.
REFUSED_ONLY = {("POST", "/v1/cluster/unlock"), ("POST", "/v1/cluster/recover")}
# This one answers with frames. The story `exec` has it.
REFUSED_ONLY.add(("POST", "/v1/tasks/{id}/exec"))
# So does this one. The story `forward` has it.
REFUSED_ONLY.add(("POST", "/v1/tasks/{id}/forward/{port}"))
# This one answers with a program's bytes. The story `docker_all_nodes` has it.
REFUSED_ONLY.add(("POST", "/v1/nodes/{id}/stream"))
# This one needs Docker. The story `docker_compose` has it.
REFUSED_ONLY.add(("POST", "/v1/volumes/declared"))
# These need Docker too. The stories `docker_images` and `docker_https` have them.
REFUSED_ONLY |= {("POST", "/v1/images/upload"), ("POST", "/v1/https/{name}/retry"), ("POST", "/v1/https/logs")}
# A repeat under a new id would act again.
ACTS = re.compile(r"POST .*/(rollback|token|unlock-key|rotate|rekey|backup|trace|fix)")
# The errors that tell a repeat that its work is done. The routes of a node ignore the request id.
DONE_ON_NODE = {"cluster/init": 409, "cluster/join": 409, "cluster/leave": 409, "cluster/restore": 409}
DONE_ON_LEADER = {"nodes/n2?force=true": 404, "volumes/rows/remove": 404}
answered = set()
calls = []


def send(method, path, body, node, request_id=None):
    connection = http.client.HTTPConnection("netd")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(60)
    connection.sock.connect(node)
    headers = {"netd-request": request_id or uuid.uuid4().hex}
    connection.request(method, path, None if body is None else json.dumps(body), headers)
    return connection.getresponse()


def closed(schema):
    """Makes a field that the description lacks an error."""
    if isinstance(schema, list):
        return [closed(inner) for inner in schema]
    if not isinstance(schema, dict):
        return schema
    whole = "properties" in schema and not {"oneOf", "anyOf", "$ref"} & schema.keys()
    return ({"additionalProperties": False} if whole else {}) | {key: closed(inner) for key, inner in schema.items()}


DOCUMENT = json.load(send("GET", "/v1/openapi.json", None, FIRST))
COMPONENTS = {"components": closed(DOCUMENT["components"])}
OPERATIONS = {(method.upper(), path): op for path, ops in DOCUMENT["paths"].items() for method, op in ops.items()}


def validate(value, part, media_type="application/json"):
    schema = part["content"][media_type]["schema"]
    Draft202012Validator({"allOf": [schema]} | COMPONENTS).validate(value)


def repeat(request, body, node, request_id, again):
    method, path = request.split()
    route = path.removeprefix("/v1/")
    repeats = [(request_id, DONE_ON_NODE.get(route, 200))]
    if not ACTS.fullmatch(request):
        repeats.append((None, (DONE_ON_NODE | DONE_ON_LEADER).get(route, 200)))
    for request_id, status in repeats:
        response = send(method, path, body, node, request_id)
        assert response.status in (status, again), ("a repeat", request_id, response.status, response.read())


def call(request, body=None, node=FIRST, status=200, again=None):
    """`again` is a further status that a repeat may get."""
    calls.append(request)
    method, path = request.split()
    fits = lambda key: key[0] == method and re.fullmatch(re.sub(r"{\w+}", "[^/]+", key[1]), path.partition("?")[0])
    (key,) = filter(fits, OPERATIONS)
    if body is not None:
        validate(body, OPERATIONS[key]["requestBody"])
    request_id = uuid.uuid4().hex
    response = send(method, path, body, node, request_id)
    assert response.status == status, (response.status, response.read())
    assert response.headers["netd-api-version"] == DOCUMENT["info"]["version"] and response.headers["netd-version"]
    described = OPERATIONS[key]["responses"]["200" if status == 200 else "default"]
    media_type = response.headers.get_content_type()
    for line in response:
        answer = line.decode() if media_type == "text/plain" else json.loads(line)
        validate(answer, described, media_type)
        if "/watch" in path and answer.get("type", "synced") == "synced":
            break
    if status == 200:
        answered.add(key)
        if method != "GET":
            repeat(request, body, node, request_id, again)
    return answer


def wait(request, done):
    deadline = time.monotonic() + 60
    while not done(answer := call(request)):
        assert time.monotonic() < deadline, answer
        time.sleep(0.1)
    return answer


def form_cluster():
    for path in ("version", "openapi.json", "healthz", "readyz", "status"):
        call(f"GET /v1/{path}")
    call("GET /v1/services", status=409)
    call("POST /v1/cluster/init", {})
    call("POST /v1/cluster/token", {"role": "worker"})
    token = call("GET /v1/cluster/token?role=worker")
    call("POST /v1/cluster/join", token, SECOND)
    wait("GET /v1/nodes", lambda nodes: [node["health"] for node in nodes] == ["ready"] * 2)
    call("POST /v1/discover", {"url": f"nodes://{ADDRESS}"})
    call("POST /v1/nodes/n2", {"labels": {"zone": "a"}, "availability": "pause"})
    return token


def run_service():
    port = {"published": 81, "target": 80, "proto": "udp"}
    spec = {"networks": ["app"], "runner": "mine", "command": ["x"], "labels": {"a": "b"}, "limits": {"pids": 9}}
    call("PUT /v1/networks/app", {"ipv6": True})
    call("POST /v1/networks/app/subnets", {"subnets": ["10.41.0.0/24"]})
    call("PUT /v1/networks/app", {"ipv6": True})
    call("PUT /v1/networks/app", {"ipv6": True, "further_subnets": ["10.42.0.0/24"]}, status=409)
    call("PUT /v1/networks/audited", {"labels": {"netd.policy.in": "audit"}})
    call("DELETE /v1/networks/audited")
    call("PUT /v1/services/web", spec | {"health": {"probe": {"tcp": {"port": 80}}}, "names_before_ready": True})
    call("PUT /v1/services/web", {}, status=409)
    call("POST /v1/publish", {"service": "web", "port": port})
    call("PUT /v1/endpoints/web.1", {"network": "app", "service": "web", "slot": 1})
    call("PUT /v1/runners/netd-run/status", {"problems": []})
    assert call("GET /v1/status/summary")["omitted_backends"] == 0
    call("PUT /v1/engine", {"version": "28.5.2"})
    call("PUT /v1/tasks/web.1/status", {"state": "running", "log": __file__})
    call("PUT /v1/endpoints/web.1/health", {"healthy": True})
    call("PUT /v1/endpoints/web.1/weight", {"weight": 2})
    call("PUT /v1/endpoints/web.1/aliases", {"aliases": ["first"]})
    call("PUT /v1/endpoints/web.1/dns", {"servers": []})
    call("POST /v1/trace", {"from": "web.1", "to": "n1", "port": 9})
    call("POST /v1/trace/steps", {"content": {"addresses": {}}})
    call("POST /v1/networks/app/reservations")
    mapped = [{"published": 81, "target": 80, "proto": "tcp"}]
    call("PUT /v1/attachments/box", {"network": "app", "netns": "/run/netns/box", "interface": "eth0", "ports": mapped})
    call("GET /v1/attachments/box")
    call("GET /v1/attachments")
    call("DELETE /v1/endpoints/box")
    call("POST /v1/endpoints/web.1/drain", {"timeout_ms": 1})
    call("DELETE /v1/endpoints/web.1/drain")
    wait("GET /v1/tasks/web.1", lambda tasks: tasks[0]["state"] == "running")
    call("POST /v1/tasks/web.1/logs", {"tail": 1})
    call("POST /v1/nodes/@1/stream", {"socket": "docker"}, status=400)
    call("POST /v1/audit", {"via": "proxy.sock", "method": "POST", "path": "/restart", "uid": 990, "status": 204})
    call("POST /v1/tasks/web.1/exec", {"command": ["sh"], "tty": {"rows": 24, "columns": 80}}, status=400)
    call("POST /v1/tasks/web/forward/80", {"wait_ms": 100, "check": True}, status=400)
    call("POST /v1/services/web/logs", {"tail": 1})
    stack = {"com.docker.stack.namespace": "shop"}
    call("PATCH /v1/services/web?deployment=1", {"env": {"A": "1"}, "labels": stack})
    before = call("GET /v1/stacks/shop/deployment")["services"]["web"]["before"]
    call("POST /v1/services/web/preflight", before)
    call("POST /v1/services/web/check", before)
    guarded = {**before, "labels": stack, "allow_from": ["192.0.2.0/24"]}
    call("POST /v1/stacks/shop/preview", {"steps": [{"store": {"name": "web", "spec": guarded}}]})
    call("POST /v1/services/web/file-waits", before)
    call("POST /v1/stacks/shop/deployment/close")
    for part, value in enumerate("12"):
        idle = {"spec": {"replicas": 0, "command": ["true"], "env": {"A": value}}}
        call(f"PUT /v1/stacks/blog/parts/{part}", {"services": {"blog_idle": idle}})
        # A new request needs its parts anew.
        deployment = call("PUT /v1/stacks/blog", {"parts": [part]}, again=503)
        wait(f"GET /v1/stacks/blog?id={deployment['id']}", lambda found: found[0]["state"] == "done")
    call("POST /v1/stacks/blog/rollback?dry_run=true")
    call("POST /v1/stacks/blog/cancel")
    call("DELETE /v1/services/blog_idle")
    call("GET /v1/images/rollbacks")
    read_everything()
    call("POST /v1/services/web/rollback")
    call("POST /v1/services/web/preview", {"replicas": 2})
    call("POST /v1/services/web/scale", {"replicas": 0})
    call("GET /v1/services/web/ending")
    call("GET /v1/services/web/awaited-nodes")
    call("DELETE /v1/endpoints/web.1")
    web = wait("GET /v1/services/web", lambda web: web["rollout"]["state"].endswith("completed"))
    call("POST /v1/services/web/update", {"spec": web["spec"], "seen": web["changed"]})
    call("POST /v1/services/web/rebalance", {"budget": 1})
    call("POST /v1/unpublish", {"service": "web", "port": port | {"on": "198.18.0.11"}}, status=404)
    call("POST /v1/unpublish", {"service": "web", "port": port})
    call("POST /v1/unpublish", {"port": port}, status=404)
    call("PATCH /v1/services/idle?create=true", {"labels": {"a": "b"}})
    call("DELETE /v1/services/idle")
    call("DELETE /v1/services/web")
    wait("GET /v1/networks/app", lambda network: network["endpoints"] == 0)
    call("DELETE /v1/networks/app")


def run_job():
    for noun in ["secrets", "configs"]:
        call(f"PUT /v1/{noun}/key", {"data": "YQ=="})
        call(f"PATCH /v1/{noun}/key", {"labels": {"a": "b"}})
        call(f"GET /v1/{noun}/key")
        call(f"GET /v1/{noun}")
    spec = {"runner": "mine", "job": {}, "placement": {"constraints": ["node.id==n1"]}}
    generation = call("PUT /v1/services/job", spec | {"run": {"secrets": [{"source": "key"}]}})["revision"]
    assert call(f"GET /v1/tasks/job.1/files?generation={generation}")["files"][0]["data"] == "YQ=="
    # The slot goes when the leader has recorded its end.
    call("PUT /v1/tasks/job.1/status", {"state": "complete", "generation": generation}, again=404)
    wait("GET /v1/services/job", lambda job: job.get("complete") == 1)
    for path in ["services/job", "secrets/key", "configs/key"]:
        call(f"DELETE /v1/{path}")


def read_everything():
    for path in """status version convergence?revision=1 cluster cluster/members cluster/quorum cluster/custody
            nodes/@1 nodes/n1/tasks networks services services/web/tasks tasks endpoints endpoints/web.1
            watch?resource=assignments&runner=mine watch?resource=nodes watch?resource=endpoints
            flows flows/local?service=web metrics encryption cluster/encryption cluster/upgrade volumes volumes/local
            cluster/upgrade/preview
            datapath cluster/outages cluster/bypassed-rules collisions cluster/collisions images images/local https https/proxy
            watch/task-history watch/jobs watch/secrets watch/configs?revisions=true
            watch/services watch/networks watch/nodes watch/tasks watch/endpoints watch/events""".split():
        call(f"GET /v1/{path}")
    for path in ["search", "search/local"]:
        call(f"POST /v1/volumes/{path}", {"paths": ["/etc"]})


def move_volume():
    # The task ignores SIGTERM, so the move lasts until it is cancelled, however slow the machine is.
    run = {"mounts": [{"type": "volume", "source": "rows", "target": "/mnt"}]}
    command = ["sh", "-c", "trap '' TERM; sleep 600"]
    call("PUT /v1/services/db", {"command": command, "run": run, "stop_grace_ms": 600_000})
    wait("GET /v1/services/db/tasks", lambda tasks: '"running"' in json.dumps(tasks))
    wait("GET /v1/volumes/register", bool)
    call("POST /v1/services/db/homes", {"slots": {"1": 1}})
    call("POST /v1/nodes/n2", {"availability": "active"})
    call("GET /v1/volumes/left-behind")
    call("POST /v1/volumes/prepare-drain", {"node": "n1", "ignore_binds": True})
    call("POST /v1/volumes/rows/move", {"to": "n2"})
    call("GET /v1/volumes/rows/move")
    call("DELETE /v1/volumes/rows/move")
    call("POST /v1/volumes/rows/use", {"node": "n1"})
    call("POST /v1/volumes/rows/remove", {"node": "n2"})
    call("POST /v1/volumes/release", {"service": "db", "path": "/mnt"})
    call("POST /v1/volumes/declared", {"image": "web"}, status=503)
    image = f"netd.invalid/web:{64 * '0'}"
    call("POST /v1/images/upload", {"name": image, "platform": "linux/amd64"}, status=400)
    call("POST /v1/images/copies", {"name": image, "uploaded": True})
    call("POST /v1/policy/rules", {"add": ["web db:5432"]})
    call("POST /v1/networks/default/policy", {"policy_in": "audit"})
    call("POST /v1/policy/check", {"from": "db", "to": "db:5432"})
    for end in ["", "/local"]:
        call(f"GET /v1/policy{end}")
        call(f"POST /v1/policy/reset{end}")
    call("POST /v1/networks/default/policy", {"policy_in": "off"})
    call("POST /v1/https/logs", {}, status=404)
    call("POST /v1/https/rotate")
    call("POST /v1/https/shop.test/retry", status=404)
    call("DELETE /v1/services/db")


def administer(token):
    call("PUT /v1/addresses/198.18.0.80", {"constraints": ["node.role==manager"]})
    wait("GET /v1/addresses", lambda addresses: addresses and addresses[0]["holder"])
    call("GET /v1/addresses/198.18.0.80")
    call("POST /v1/addresses/handover")
    call("DELETE /v1/addresses/198.18.0.80")
    call("GET /v1/doctor")
    call("POST /v1/doctor/fix")
    call("POST /v1/nodes/n2/rekey")
    call("PUT /v1/nodes/n2/access", {"own": "operate"})
    call("GET /v1/nodes/n2/access")
    call("GET /v1/nodes/n2/verdict")
    call("PUT /v1/log-level", {"level": "info"})
    call("GET /v1/log-level")
    call("POST /v1/cluster/renew", token, SECOND)
    secret = base64.b64encode(b"a long enough passphrase").decode()
    backup = call("POST /v1/cluster/backup", {"secret": secret})
    call("POST /v1/nodes/n2/role", {"role": "manager"})
    wait("GET /v1/cluster/quorum", lambda quorum: quorum["reachable"] == 2)
    call("POST /v1/cluster/transfer", {"to": "n2"})
    call("POST /v1/cluster/transfer", {"to": "n1"})
    call("POST /v1/nodes/n2/role", {"role": "worker"})
    call("DELETE /v1/nodes/n2?force=true")
    call("POST /v1/cluster/leave", {"force": True}, SECOND)
    call("POST /v1/cluster/advertise", {"advertise_addr": "eth0"})
    call("POST /v1/cluster/recover", status=409)
    call("POST /v1/cluster/upgrade")
    call("POST /v1/cluster/update", {"set": {"autolock": "true"}})
    call("POST /v1/cluster/unlock-key")
    call("POST /v1/cluster/unlock", call("GET /v1/cluster/unlock-key"), status=409)
    call("POST /v1/cluster/ca/rotate", {})
    call("POST /v1/cluster/restore/preview", {"secret": secret, "file": backup["file"]}, SECOND)
    call("POST /v1/cluster/restore", {"secret": secret, "file": backup["file"], "force": True}, SECOND)
    call("GET /v1/cluster/recovery", node=SECOND)


def malformed_requests():
    for method, path, body, status, words in [
        ("PUT", "/v1/services/b1", [], 400, "must be of type object"),
        ("PUT", "/v1/services/b1", {"publish": ["80"]}, 400, "field publish[0]"),
        ("GET", "/v1/watch", None, 400, "resource"),
        ("GET", "/v1/convergence?revision=x", None, 400, "revision"),
        ("GET", "/v1/status?verbose=1", None, 400, "takes no parameters"),
        ("GET", "/v1/services/%ff", None, 400, "UTF-8"),
        ("POST", "/v1/status", None, 405, "POST is not offered"),
        ("GET", "/v2/status", None, 404, "no such path"),
    ]:
        response = send(method, path, body, FIRST)
        error = json.load(response)
        validate(error, OPERATIONS["GET", "/v1/status"]["responses"]["default"], response.headers["content-type"])
        assert response.status == status and words in error["message"] and response.headers["netd-version"], error
        assert status != 405 or "GET" in response.headers["allow"]


def main():
    for schema in DOCUMENT["components"]["schemas"].values():
        Draft202012Validator.check_schema(schema)
    token = form_cluster()
    malformed_requests()
    run_job()
    run_service()
    move_volume()
    administer(token)
    assert OPERATIONS.keys() - answered == REFUSED_ONLY, f"never answered: {OPERATIONS.keys() - answered}"


try:
    main()
except Exception:
    print("the last calls:", *calls[-5:], sep="\n  ", file=sys.stderr)
    raise
