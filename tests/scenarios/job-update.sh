# An update stops a job's running tasks and starts it anew. `--force` repeats a completed job.
create "$NAME" --mode replicated-job --constraint node.hostname==n1 -e V=1 --mount "type=bind,src=$DIR,dst=/d" --init "$IMAGE" \
    sh -c 'echo $V >>/d/runs; test $V = 2 || sleep 999'
iteration() { docker service inspect "$NAME" --format '{{.JobStatus.JobIteration.Index}}'; }
wait_for is 1 lines runs
first=$(iteration)
update "$NAME" --env-add V=2
wait_for is 2 versions "$NAME" complete
wait_for is '' container_of "$NAME" n1
outcome "a later iteration" test "$(iteration)" -gt "$first"
update "$NAME" --force
wait_for is 3 lines runs
wait_for is '0/1 (1/1 completed)' replicas "$NAME"
xargs <runs
outcome "a job with update settings" create "$NAME-other" --mode replicated-job --update-parallelism 2 "$IMAGE" true
