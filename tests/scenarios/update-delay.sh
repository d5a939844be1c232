# An update waits for its delay between two batches. A newer update does not wait for that, and replaces all tasks.
create "$NAME" --replicas 2 -e V=1 --update-delay 1h --update-monitor 1s "${SLEEPER[@]}"
running "$NAME" 2
update "$NAME" --env-add V=2
wait_for is '1 2' versions "$NAME"
overtake n1
progress "$NAME"
update "$NAME" --env-add V=3 --update-delay 0s
updated "$NAME"
progress "$NAME"
docker service inspect "$NAME" --format 'previous: {{.PreviousSpec.TaskTemplate.ContainerSpec.Env}}'
