# A task whose container is killed, stopped or removed behind the orchestrator's back is replaced in its slot.
create "$NAME" --constraint node.hostname==n1 --restart-delay 100ms "${SLEEPER[@]}"
for command in kill stop 'rm -f'; do
    running "$NAME"
    task=$(running_ids "$NAME")
    docker $command "$(container_of "$NAME")" >/dev/null
    wait_for eval 'running_ids "$NAME" | grep . | grep -v "$task"'
    docker inspect "$task" --format "$command: slot {{.Slot}}, {{.DesiredState}}, {{.Status.State}}, an error: {{ne .Status.Err \"\"}}"
done
outcome "the logs end" timeout 30 docker service logs "$NAME"
