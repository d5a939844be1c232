# A global service has one task on each node, named after the node. It restarts there, and cannot be scaled.
create "$NAME" --mode global --restart-delay 100ms "${SLEEPER[@]}"
running "$NAME" 2
echo "$(nodes_of "$NAME"), $(replicas "$NAME")"
outcome "named after the node" is "$NAME.$(docker node inspect n2 --format '{{.ID}}')" docker service ps "$NAME" -f node=n2 --format '{{.Name}}'
outcome scale docker service scale --detach "$NAME=3"
n2 docker kill "$(container_of "$NAME" n2)" >/dev/null
wait_for is 1 count "$NAME" Failed
running "$NAME" 2
echo "after a crash: $(nodes_of "$NAME")"
docker service rm "$NAME" >/dev/null
for node in n1 n2; do wait_for is '' container_of "$NAME" $node; done
