# With the failure action `continue`, an update replaces all tasks although the new ones fail.
create "$NAME" --replicas 2 -e V=1 --update-failure-action continue --update-monitor 1s --restart-delay 1h \
    --init "$IMAGE" sh -c 'test $V = 1 && sleep 999'
running "$NAME" 2
update "$NAME" --env-add V=2
updated "$NAME"
wait_for is '2 2' versions "$NAME" failed
progress "$NAME"
