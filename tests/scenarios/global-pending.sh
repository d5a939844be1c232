# A global service's task waits on a node that has no room for it, and starts when there is room.
port=(-p mode=host,published=8503,target=80)
create "$NAME-holder" --constraint node.hostname==n2 "${port[@]}" "${SLEEPER[@]}"
running "$NAME-holder"
create "$NAME" --mode global "${port[@]}" "${SLEEPER[@]}"
running "$NAME"
wait_for is 1 count "$NAME" Pending
echo "$(states "$NAME" | sort | xargs), $(replicas "$NAME")"
docker service rm "$NAME-holder" >/dev/null
running "$NAME" 2
replicas "$NAME"
