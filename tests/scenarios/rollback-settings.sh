# A rollback follows its own parallelism and delay, and not those of updates.
create "$NAME" --replicas 3 -e V=1 --update-parallelism 0 --update-monitor 1s --rollback-parallelism 2 --rollback-delay 1h "${SLEEPER[@]}"
running "$NAME" 3
update "$NAME" --env-add V=2
updated "$NAME"
wait_for docker service rollback --detach "$NAME"
wait_for is '1 1 2' versions "$NAME"
overtake n1
progress "$NAME"
