# The task list tells a task that completed from one that failed, with its exit code.
for code in 0 3; do
    create "$NAME-$code" --restart-condition none "$IMAGE" sh -c "exit $code"
done
wait_for is 1 count "$NAME-0" Complete
wait_for is 1 count "$NAME-3" Failed
for code in 0 3; do
    docker inspect "$(docker service ps -q "$NAME-$code")" \
        --format '{{.DesiredState}} {{.Status.State}} {{.Status.ContainerStatus.ExitCode}} {{.Status.Err}}'
done
