# A rollback returns to the specification before the last update, replicas included. A second one undoes the first.
create "$NAME" -e V=1 --update-monitor 1s --rollback-monitor 1s "${SLEEPER[@]}"
running "$NAME"
outcome "a rollback without an update" docker service rollback --detach "$NAME"
update "$NAME" --env-add V=2 --replicas 2
updated "$NAME"
for expected in 1 '2 2'; do
    wait_for docker service rollback --detach "$NAME"
    wait_for is "$expected" versions "$NAME"
    updated "$NAME" rollback_completed
    docker service inspect "$NAME" --format \
        '{{.Spec.Mode.Replicated.Replicas}} of {{.Spec.TaskTemplate.ContainerSpec.Env}}, before: {{.PreviousSpec.TaskTemplate.ContainerSpec.Env}}'
done
