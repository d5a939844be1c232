# A failed update rolls itself back. Only the replaced task restarts, and no rollback leads to the broken version.
create "$NAME" --replicas 2 -e V=1 --update-failure-action rollback --update-monitor 20s --update-delay 10s --rollback-monitor 1s \
    --restart-delay 1h --init "$IMAGE" sh -c 'test $V = 1 && sleep 999'
running "$NAME" 2
running_ids "$NAME" >before
update "$NAME" --env-add V=2
updated "$NAME" rollback_completed
running "$NAME" 2
echo "$(progress "$NAME"), untouched: $(running_ids "$NAME" | grep -cFf before)"
docker service inspect "$NAME" --format '{{.Spec.TaskTemplate.ContainerSpec.Env}}, {{.UpdateStatus.Message}}' | cut -d: -f1
outcome "a further rollback" docker service rollback --detach "$NAME"
