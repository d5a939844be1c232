# A service's names give its healthy tasks on all nodes, and follow a scale.
# Reports: moby/moby#26747, #28836, #34596, #36737.
docker network create -d overlay "$NAME" >/dev/null
create "$NAME-asker" --network "$NAME" --init "$IMAGE" sleep 600
create "$NAME-quick" --network "$NAME" --replicas 2 --replicas-max-per-node 1 --init \
    --health-cmd 'exit 0' --health-interval 1s "$IMAGE" sleep 600
create "$NAME-late" --network "$NAME" --mount "type=bind,source=$DIR,target=/data" --init \
    --health-cmd 'test -e /data/well' --health-interval 1s --health-retries 90 \
    "$IMAGE" sh -c 'touch /data/started; exec sleep 600'
running "$NAME-asker"
addresses() { inside "$NAME-asker" "nslookup -type=a tasks.$NAME-$1." | grep -c '^Address: 10\.'; }

wait_for is 2 addresses quick
echo 'two healthy tasks on two nodes: 2'
wait_for test -e started
echo "before the first healthy check: $(addresses late)"
touch well
wait_for is 1 addresses late
echo 'after it: 1'
docker service scale --detach "$NAME-quick=1" >/dev/null
wait_for is 1 addresses quick
echo 'after a scale to one: 1'
