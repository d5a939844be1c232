# If the old version fails too, the rollback pauses, and is not rolled back in turn.
create "$NAME" -e V=1 --mount "type=bind,src=$DIR,dst=/d,ro" --update-failure-action rollback --update-monitor 20s --rollback-monitor 20s \
    --restart-delay 1s --init "$IMAGE" sh -c 'test ! -e /d/broken && echo up && sleep 999'
wait_for eval 'docker service logs "$NAME" | grep up$'
touch broken
update "$NAME" --env-add V=2
updated "$NAME" rollback_paused
docker service inspect "$NAME" --format '{{.Spec.TaskTemplate.ContainerSpec.Env}}'
rm broken
wait_for inside "$NAME" 'pidof sleep'
running "$NAME"
progress "$NAME"
