# A global service is updated one node at a time.
create "$NAME" --mode global --update-monitor 1s "${GATED[@]}"
running "$NAME" 2
update "$NAME" --env-add V=2
wait_for is 2 versions "$NAME" starting
overtake n1
progress "$NAME"
open_gates "$NAME" 1
wait_for is 2 versions "$NAME"
open_gates "$NAME" 1
updated "$NAME"
echo "$(progress "$NAME") on $(nodes_of "$NAME")"
