# A service keeps its capitals everywhere, and may be called like a number or `tasks`.
docker network create -d overlay "$NAME" >&2
app=$NAME-MyApp
create "$app" --init --network "$NAME" --env 'OWN={{.Service.Name}} {{.Task.Name}}' "$IMAGE" sleep 600
for name in 2048 tasks; do
    create $name --init --network "$NAME" "$IMAGE" sleep 600
done
for name in "$app" 2048 tasks; do running "$name"; done

id=$(docker service ps -q --no-trunc "$app")
{
    inside "$app" 'echo $OWN'
    "$(node_of "$app")" docker ps -f "label=com.docker.swarm.service.name=$app" \
        --format '{{.Names}} {{.Label "com.docker.swarm.task.name"}}'
    docker service ps "$app" -f "name=$app.1" --format '{{.Name}}'
    docker service ls -f "name=$app" --format '{{.Name}}'
} | sed "s/$id/ID/g"
for name in tasks tasks.tasks tasks.2048 "2048.$NAME" "$app"; do
    wait_for inside "$app" "ping -c1 -W2 $name"
    echo "$name answers"
done
docker service rm 2048 tasks
