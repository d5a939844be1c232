# A pipeline learns from exit codes and from UpdateStatus how an update ended.
# Reports: moby/moby#32158, #35312, Eldara-Tech/swarmcli#526, Dokploy/dokploy#3810.
create "$NAME" --init --update-monitor 2s --rollback-monitor 1s --restart-delay 1s "$IMAGE" sleep 600
running "$NAME"
show() { docker service inspect "$NAME" -f '{{.UpdateStatus.State}} {{.Spec.TaskTemplate.ContainerSpec.Args}}'; }
update() { timeout 60 docker service update --quiet --no-resolve-image "$@" "$NAME"; }

outcome 'a good update' update --args 'sleep 601'
show
outcome 'a rollback' timeout 60 docker service rollback --quiet "$NAME"
show
outcome 'an update to a missing image' update --update-order start-first --image "$REGISTRY/missing:1"
show
echo "tasks that still run: $(count "$NAME" Running)"
