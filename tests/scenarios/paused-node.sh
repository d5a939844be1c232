# A task that crashes on a paused node, or that an update replaces there, starts on another node.
# Needs: own cluster
for service in crashed updated; do
    create $service --replicas 2 -e V=1 --restart-delay 100ms --update-monitor 1s "${SLEEPER[@]}"
    running $service 2
done
docker node update --availability pause n2 >/dev/null
n2 docker kill "$(container_of crashed n2)" >/dev/null
wait_for is 1 count crashed Failed
running crashed 2
update updated --env-add V=2
wait_for is '2 2' versions updated
echo "crashed: $(nodes_of crashed)"
echo "updated: $(nodes_of updated)"
