# Docker's commands show a task's health, and a task that never was healthy never counts as running.
since=$(date +%s)
flags=(--constraint node.hostname==n2 --health-interval 1s --restart-condition none)
create "$NAME-good" "${flags[@]}" --init --health-cmd 'echo fine' "$IMAGE" sleep 999
create "$NAME-slow" "${flags[@]}" --init --health-cmd false --health-start-period 10m "$IMAGE" sleep 999
create "$NAME-bad" "${flags[@]}" --health-cmd 'echo broken; exit 3' --health-retries 2 --stop-grace-period 3s "$IMAGE" sleep 999
has_failed() {
    docker service ls -f "name=$NAME-bad" --format '{{.Replicas}}' >>looks
    is 1 count "$NAME-bad" Failed
}
wait_for has_failed
sort -u looks
running "$NAME-good"
listed() { n2 docker ps -f "name=$NAME-" "$@" --format '{{.Label "com.docker.swarm.service.name"}} {{.Status}}' | sed 's/ Up [^(]*/ /'; }
for health in healthy starting unhealthy none; do
    echo "$health: $(listed -f "health=$health")"
done
for service in good bad; do
    label="label=com.docker.swarm.service.name=$NAME-$service"
    n2 docker inspect "$(n2 docker ps -aq -f "$label")" --format \
        '{{.Config.Healthcheck.Test}} {{with .State.Health}}{{.Status}} {{with index .Log 0}}{{.ExitCode}} {{json .Output}}{{end}}{{end}}'
    n2 docker events --since "$since" --until 0s -f "$label" -f event=health_status --format '{{.Type}} {{.Action}}'
done
