# A replicated job runs each slot once, and at most `--max-concurrent` at a time.
create "$NAME" --mode replicated-job --replicas 3 --max-concurrent 2 --constraint node.hostname==n1 --restart-condition any \
    --init "$IMAGE" sh -c 'until test -e /open; do sleep 0.3; done'
running "$NAME" 2
overtake n1
echo "$(states "$NAME" | xargs), $(replicas "$NAME")"
open_gates "$NAME" 2
wait_for is 2 count "$NAME" Complete
running "$NAME"
replicas "$NAME"
open_gates "$NAME" 1
wait_for is 3 count "$NAME" Complete
replicas "$NAME"
tasks "$NAME" | jq -r '.[] | "\(.Slot // 0) \(.DesiredState) \(.Status.State)"' | sort
