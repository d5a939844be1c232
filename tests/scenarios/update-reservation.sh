# A service gets a reservation that its node can meet.
create "$NAME" --constraint node.hostname==n2 --update-monitor 1s "${SLEEPER[@]}"
running "$NAME"
task=$(running_ids "$NAME")
update "$NAME" --reserve-memory 8M
overtake n2
running "$NAME"
outcome "the task runs on" is "$task" running_ids "$NAME"
docker service inspect "$NAME" --format '{{.Spec.TaskTemplate.Resources.Reservations.MemoryBytes}}'
