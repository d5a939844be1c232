# A task that has needed all its restart attempts must leave its node.
# Needs: own cluster
docker node update --label-add "$NAME=1" n1 >/dev/null
create "$NAME" --constraint "node.labels.$NAME==1" --init --mount "type=bind,src=$DIR,dst=/d" --restart-delay 100ms --restart-max-attempts 1 \
    "$IMAGE" sh -c 'echo >>/d/runs; [ $(wc -l </d/runs) -gt 1 ] && sleep 999'
create "$NAME-witness" --constraint "node.labels.$NAME==1" --init --restart-delay 100ms "$IMAGE" sleep 999
wait_for is 2 lines runs
running "$NAME"
running "$NAME-witness"
docker node update --label-add "$NAME=1" n2 >/dev/null
docker node update --label-rm "$NAME" n1 >/dev/null
wait_for is '' container_of "$NAME" n1
wait_for is n2 node_of "$NAME-witness"
running "$NAME-witness"
echo "its successor is on: $(node_of "$NAME" | grep n2 || echo no node)"
