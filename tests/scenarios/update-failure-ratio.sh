# An update tolerates the given share of failed tasks, and pauses above it.
for ratio in 4 2; do
    create "$NAME-$ratio" --replicas 3 -e V=1 -e 'SLOT={{.Task.Slot}}' --update-max-failure-ratio 0.$ratio --update-monitor 8s \
        --restart-delay 1h --init "$IMAGE" sh -c 'test $V$SLOT != 22 && sleep 999'
    running "$NAME-$ratio" 3
    update "$NAME-$ratio" --env-add V=2
done
for ratio in 4 2; do
    PATIENCE=120 wait_for eval 'update_state "$NAME-$ratio" | grep -E "completed|paused"'
    echo "one of three fails, 0.$ratio allowed: $(update_state "$NAME-$ratio")"
done
versions "$NAME-4"
