# Scaling down keeps the task that works, and removes those that wait for a node or are not healthy yet.
create "$NAME" --replicas 2 --replicas-max-per-node 2 --constraint node.hostname==n1 -e 'SLOT={{.Task.Slot}}' \
    --health-cmd 'test $SLOT = 2' --health-interval 1s --health-retries 900 "${SLEEPER[@]}"
listed() { docker service ps "$NAME" --format '{{.Name}} {{.CurrentState}}' | cut -d' ' -f1,2 | sort | xargs; }
running "$NAME"
update "$NAME" --replicas 3
wait_for is 1 count "$NAME" Pending
wait_for is 1 count "$NAME" Starting
listed
for replicas in 2 1; do
    update "$NAME" --replicas $replicas
    wait_for is $replicas eval 'states "$NAME" | wc -l'
    listed
done
