# A task for which its network has no address waits, and starts when one is free.
docker network create -d overlay --subnet 10.205.0.0/29 "$NAME" >/dev/null
flags=(--network "$NAME" --constraint node.hostname==n1 --restart-delay 1s)
create "$NAME-many" --replicas 2 "${flags[@]}" "${SLEEPER[@]}"
running "$NAME-many" 2
create "$NAME-more" --replicas 5 "${flags[@]}" "${SLEEPER[@]}"
overtake n1
outcome "all seven run" is 5 count "$NAME-more" Running
update "$NAME-more" --replicas 3
docker service rm "$NAME-many" >/dev/null
running "$NAME-more" 3
echo "three run once the others have gone"
