# A task that crashes only on one node ends up on another.
create "$NAME" --replicas 2 -e 'NODE={{.Node.Hostname}}' --restart-delay 500ms --health-cmd 'test $NODE = n1' --health-interval 500ms \
    --init "$IMAGE" sh -c 'test $NODE = n1 && sleep 999'
PATIENCE=120 wait_for is 'n1 n1' nodes_of "$NAME"
echo "$(nodes_of "$NAME"), $(replicas "$NAME")"
