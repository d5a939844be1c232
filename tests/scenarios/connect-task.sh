# A task's container joins another overlay of its node and leaves it. Its successor has only the service's networks.
for network in own other unused; do docker network create -d overlay "$NAME-$network" >/dev/null; done
create "$NAME" --constraint node.hostname==n1 --init --restart-delay 1ms --network "$NAME-own" "$IMAGE" lab-tool serve
create "$NAME-peer" --constraint node.hostname==n1 --init --network "$NAME-other" "$IMAGE" lab-tool serve
running "$NAME"
running "$NAME-peer"
task=$(container_of "$NAME")
networks() { docker inspect "$(container_of "$NAME" n1)" | jq -r '.[0].NetworkSettings.Networks | keys | join(" ")'; }

outcome "joins one that its node is not on" docker network connect "$NAME-unused" "$task"
outcome "joins" docker network connect --alias guest "$NAME-other" "$task"
networks
wait_for inside "$NAME" "wget -qO- -T 2 http://$NAME-peer"
address=$(docker inspect "$task" --format "{{(index .NetworkSettings.Networks \"$NAME-other\").IPAddress}}")
wait_for inside "$NAME-peer" "wget -qO- -T 2 http://$address"
resolves() { inside "$NAME-peer" "timeout 2 nslookup -type=a guest. | grep -F $address"; }
[ "$ORCHESTRATOR" = swarm ] || wait_for resolves
outcome "its alias resolves" resolves
outcome "keeps its own network" inside "$NAME" "wget -qO- -T 9 http://$NAME"
outcome "keeps its way out" inside "$NAME" "ping -c 1 -W 9 $CLIENT"
outcome "leaves" docker network disconnect "$NAME-other" "$task"
networks
outcome "leaves again" docker network disconnect "$NAME-other" "$task"

wait_for docker network connect "$NAME-other" "$task"
docker kill "$task" >/dev/null
wait_for is "$NAME-own" networks
echo "its successor: $(networks)"
