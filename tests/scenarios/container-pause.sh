# A paused task stays, and an update replaces it.
docker network create -d overlay "$NAME" >&2
create "$NAME" --constraint node.hostname==n1 --network "$NAME" --replicas 2 --init --update-monitor 1s "$IMAGE" sleep 999
running "$NAME" 2
read -r paused other < <(docker ps -q -f "label=com.docker.swarm.service.name=$NAME" | xargs)
addresses() { docker exec "$other" nslookup -type=a "$NAME." | grep -c '^Name:'; }
wait_for is 2 addresses
docker pause "$paused" >&2
[ "$ORCHESTRATOR" = swarm ] || wait_for is 1 addresses
echo "paused: $(addresses) in use, $(count "$NAME" Running) running"
docker unpause "$paused" >&2
wait_for is 2 addresses
docker pause "$paused" >&2
docker service update --detach --force --update-parallelism 0 "$NAME" >&2
wait_for is completed docker service inspect "$NAME" --format '{{.UpdateStatus.State}}'
echo "updated: $(docker ps -f "label=com.docker.swarm.service.name=$NAME" --format '{{.State}}' | xargs)"
