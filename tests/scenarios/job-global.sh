# A global job runs once on each node that meets its constraints. Docker's manual promises that also for a node that meets them later.
wait_for docker node update --label-add "$NAME=yes" n1
create "$NAME" --mode global-job --constraint "node.labels.$NAME==yes" "$IMAGE" true
wait_for is 1 count "$NAME" Complete
replicas "$NAME"
wait_for docker node update --label-add "$NAME=yes" n2
overtake n2
wait_for is '' container_of "$NAME" n2
docker service ps "$NAME" --format '{{.Node}} {{.DesiredState}} {{.CurrentState}}' | cut -d' ' -f1-3 | sort
replicas "$NAME"
