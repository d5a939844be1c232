# An update replaces as many tasks at a time as its parallelism says, and goes on when they are healthy. 0 means all.
create "$NAME" --replicas 3 --constraint node.hostname==n1 --update-parallelism 2 --update-monitor 1s "${GATED[@]}"
running "$NAME" 3
update "$NAME" --env-add V=2
wait_for is '2 2' versions "$NAME" starting
overtake n1
echo "first batch: $(progress "$NAME")"
open_gates "$NAME" 2
wait_for is '2 2' versions "$NAME"
wait_for is 2 versions "$NAME" starting
echo "second batch: $(progress "$NAME")"
open_gates "$NAME" 1
updated "$NAME"
update "$NAME" --env-add V=3 --update-parallelism 0
wait_for is '3 3 3' versions "$NAME" starting
echo "all at once: $(progress "$NAME")"
