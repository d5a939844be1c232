# A job's failed task is repeated as its restart policy says.
flags=(--mode replicated-job --constraint node.hostname==n1 --restart-delay 100ms)
create "$NAME-never" "${flags[@]}" --restart-condition none "$IMAGE" false
create "$NAME-twice" "${flags[@]}" --restart-max-attempts 2 "$IMAGE" false
create "$NAME-lucky" "${flags[@]}" --mount "type=bind,src=$DIR,dst=/d" "$IMAGE" sh -c 'test -e /d/tried || ! touch /d/tried'
wait_for is 3 count "$NAME-twice" Failed
wait_for is 1 count "$NAME-lucky" Complete
overtake n1
for job in never twice lucky; do echo "$job: $(states "$NAME-$job" | sort | xargs), $(replicas "$NAME-$job")"; done
