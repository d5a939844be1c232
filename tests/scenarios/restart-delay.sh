# A crashed task's successor waits for the restart delay. An update does not.
create "$NAME" -e V=1 --restart-delay 1h --constraint node.hostname==n2 --update-monitor 1s --init "$IMAGE" sh -c 'test $V = 2 && sleep 999'
wait_for is 1 count "$NAME" Failed
overtake n2
docker service ps "$NAME" --format '{{.DesiredState}} {{.CurrentState}}' | cut -d' ' -f1,2 | sort
replicas "$NAME"
outcome "the progress of a command shows the error" eval 'timeout 8 docker service scale "$NAME=1" | grep "non-zero exit"'
update "$NAME" --env-add V=2
running "$NAME"
echo "after an update: $(versions "$NAME")"
