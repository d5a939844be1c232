# A task's host name, container name and short id resolve on other nodes, and its address leads back to its container.
docker network create -d overlay "$NAME" >/dev/null
common=(--network "name=$NAME,alias=*.example.test" --stop-grace-period 0s)
create "$NAME" "${common[@]}" --constraint node.hostname==n2 --hostname 'mq{{.Task.Slot}}' "$IMAGE" sleep 600
create "$NAME-asker" --network "$NAME" --stop-grace-period 0s --constraint node.hostname==n1 "$IMAGE" sleep 600
running "$NAME"
running "$NAME-asker"

pid=$(docker inspect -f '{{.State.Pid}}' "$(container_of "$NAME-asker")")
ask() { n1 nsenter -n -t "$pid" dig @127.0.0.11 +short +time=1 +tries=1 "$@"; }
id=$(container_of "$NAME")
container=$(n2 docker ps -f "id=$id" --format '{{.Names}}')
address=$(inside "$NAME" 'hostname -i')
wait_for is "$address" ask "tasks.$NAME"
outcome "the host name" is "$address" ask mq1
outcome "the host name with the network" is "$address" ask "mq1.$NAME"
outcome "the container's name" is "$address" ask "$container"
outcome "the container's name with the network" is "$address" ask "$container.$NAME"
outcome "the short id" is "$address" ask "$id"
outcome "the reverse name" is "$container.$NAME." ask -x "$address"
outcome "an alias with a star" is "$address" ask '*.example.test'
outcome "a name that the star would match" is "$address" ask www.example.test

docker service scale -d "$NAME=0" >/dev/null
is_gone() { ! ask mq1 | grep -F "$address"; }
wait_for is_gone
echo "the host name goes with the task"
