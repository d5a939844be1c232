"""A service's life through docker-py, on a manager with two workers and the network `front`."""

import time

import docker
from docker.types import ConfigReference, EndpointSpec, SecretReference, ServiceMode

client = docker.DockerClient("unix:///run/netd/docker.sock")
everywhere = docker.DockerClient("unix:///run/netd/docker-all.sock")


def until(check):
    end = time.monotonic() + 120
    while not (result := check()):
        assert time.monotonic() < end, "timed out"
        time.sleep(0.2)
    return result


def refused(status, text, call):
    try:
        call()
    except docker.errors.APIError as error:
        assert error.status_code == status and text in error.explanation, error
    else:
        raise AssertionError(f"no error {status}")


def running(count, environment):
    tasks = service.tasks({"desired-state": "running"})
    states = [(task["Status"]["State"], task["Spec"]["ContainerSpec"]["Env"]) for task in tasks]
    return states == count * [("running", environment)] and tasks


assert client.ping() and client.swarm.attrs["JoinTokens"]["Worker"]
assert client.info()["Swarm"]["Cluster"]["ID"] == client.swarm.id
assert len(client.nodes.list(filters={"role": "worker"})) == 2
node = client.nodes.get("n3")
node.update({**node.attrs["Spec"], "Labels": {"disk": "ssd"}})

events = client.events(decode=True, filters={"type": "service"})
network = client.networks.create("back", driver="overlay", attachable=True, labels={"by": "python"})
assert [found.id for found in client.networks.list(filters={"label": "by=python"})] == [network.id]
secret = client.secrets.create(name="password", data=b"sesame ")
config = client.configs.create(name="motto", data=b"onwards")
service = client.services.create(
    "lab:1",
    ["sh", "-c", "echo release $RELEASE | tee /tmp/index.html; exec httpd -f -h /tmp"],
    name="api",
    env=["RELEASE=1"],
    mode=ServiceMode("replicated", 1),
    constraints=["node.labels.disk==ssd"],
    networks=["front", network.id],
    endpoint_spec=EndpointSpec(ports={8080: 80}),
    secrets=[SecretReference(secret.id, "password")],
    configs=[ConfigReference(config.id, "motto", "/motto")],
    stop_grace_period=10**9,
)
event = next(events)
assert (event["Action"], event["Actor"]["ID"]) == ("create", service.id), event
[task] = until(lambda: running(1, ["RELEASE=1"]))
assert task["NodeID"] == node.id
until(lambda: b"release 1" in b"".join(service.logs(stdout=True)))

container_id = task["Status"]["ContainerStatus"]["ContainerID"]
refused(404, "No such container", lambda: client.containers.get(container_id))
[container] = everywhere.containers.list(filters={"node": "n3"})
assert (container.id, container.labels["netd.node"]) == (container_id, "n3")
assert container.attrs["NetworkSettings"]["Networks"]["back"]["NetworkID"] == network.id
assert container.exec_run(["cat", "/run/secrets/password", "/motto"]) == (0, b"sesame onwards")

service.scale(2)
refused(500, "update out of sequence", lambda: service.scale(3))
service.reload()
service.update(env=["RELEASE=2"])
until(lambda: running(2, ["RELEASE=2"]))
fetch = "timeout 50 sh -c 'until wget -Y off -qO- http://api; do sleep 1; done'"
assert client.containers.run("lab:1", fetch, network="back", remove=True) == b"release 2\n"

refused(409, "already exists", lambda: client.services.create("lab:1", "true", name="api"))
refused(400, "in use", secret.remove)
for made in [service, secret, config, network]:
    made.remove()
    refused(404, "not found", made.reload)
