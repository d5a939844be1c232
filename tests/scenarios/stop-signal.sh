# A task gets its stop signal, and is killed when the grace period is over.
create "$NAME" --constraint node.hostname==n1 --stop-signal SIGUSR1 --stop-grace-period 3s --update-monitor 1s "$IMAGE" \
    sh -c 'trap "echo USR1" USR1; trap "echo TERM" TERM; echo ready; while :; do sleep 0.2; done'
wait_for eval 'docker service logs "$NAME" | grep ready'
task=$(running_ids "$NAME")
container=$(container_of "$NAME")
update "$NAME" --force
updated "$NAME"
docker logs "$container"
docker inspect "$task" --format '{{.Status.State}}, exit code {{.Status.ContainerStatus.ExitCode}}, error "{{.Status.Err}}"'
