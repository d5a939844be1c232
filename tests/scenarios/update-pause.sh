# An update pauses when a new task fails, and the other tasks run on. The next update resumes it.
create "$NAME" --replicas 3 -e V=1 --update-monitor 20s --update-delay 10s --restart-delay 1h --init "$IMAGE" sh -c 'test $V != 2 && sleep 999'
running "$NAME" 3
update "$NAME" --env-add V=2
updated "$NAME" paused
overtake n1
echo "$(progress "$NAME"), $(replicas "$NAME")"
docker service inspect "$NAME" --format '{{.UpdateStatus.Message}}' | cut -d' ' -f1,2 | tr -d :
update "$NAME" --env-add V=3 --update-monitor 1s --update-delay 0s
updated "$NAME"
progress "$NAME"
