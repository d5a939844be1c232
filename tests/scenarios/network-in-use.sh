# A network's name is unique, and the network cannot be removed while a service names it, even one without tasks.
docker network create -d overlay "$NAME" >/dev/null
outcome "the name again" docker network create -d overlay "$NAME"
create "$NAME" --replicas 0 --network "$NAME" "${SLEEPER[@]}"
docker network rm "$NAME" 2>&1 | grep -o 'is in use by service'
outcome "a plain container joins it" docker run --rm --network "$NAME" "$IMAGE" true
update "$NAME" --network-rm "$NAME"
outcome "removal when no service names it" docker network rm "$NAME"
wait_for is '' docker network ls -q -f "name=$NAME"
outcome "the name once more" docker network create -d overlay "$NAME"
