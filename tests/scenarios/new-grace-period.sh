# One update lengthens the grace period and replaces a task that needs 4 s to stop.
create "$NAME" --constraint node.hostname==n1 --stop-grace-period 1s --update-monitor 1s "$IMAGE" \
    sh -c 'trap "sleep 4; exit 0" TERM; echo ready; sleep 999 & wait'
wait_for eval 'docker service logs "$NAME" | grep ready'
container=$(container_of "$NAME")
update "$NAME" --force --stop-grace-period 30s
updated "$NAME"
docker inspect "$container" --format "the old task's exit code: {{.State.ExitCode}}"
