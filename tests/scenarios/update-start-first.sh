# In a start-first update, each old task runs until its successor is healthy.
create "$NAME" --replicas 2 --constraint node.hostname==n2 --update-order start-first --update-monitor 1s "${GATED[@]}"
running "$NAME" 2
update "$NAME" --env-add V=2
wait_for is 2 versions "$NAME" starting
overtake n2
progress "$NAME"
fewest=2
is_done() {
    open_gates "$NAME" 0
    (($(count "$NAME" Running) >= 2)) || fewest=fewer
    is completed update_state "$NAME"
}
PATIENCE=120 wait_for is_done
running "$NAME" 2
echo "$(progress "$NAME"); never fewer than: $fewest"
