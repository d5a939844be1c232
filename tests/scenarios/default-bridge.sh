# A service on the network bridge is a neighbour of the node's plain containers, and can join their other bridges.
create "$NAME" --constraint node.hostname==n1 --init --network bridge -p mode=host,published=18311,target=80 "$IMAGE" lab-tool serve
running "$NAME"
task=$(container_of "$NAME")
address=$(docker inspect "$task" --format '{{.NetworkSettings.Networks.bridge.IPAddress}}')
outcome "eth0 has the bridge's address" inside "$NAME" "ip -4 address show eth0 | grep -F ' $address/'"
inside "$NAME" "ip route get $CLIENT | grep -o 'via [0-9.]*'"
wait_for client curl -sf -m 2 "http://$N1:18311/"
outcome "a plain container reaches it" docker run --rm "$IMAGE" wget -qO- -T 9 "http://$address"
docker network create "$NAME" >/dev/null
outcome "joins another bridge" docker network connect --alias joined "$NAME" "$task"
outcome "is reached there" docker run --rm --network "$NAME" "$IMAGE" wget -qO- -T 9 http://joined
outcome "resolves names there" inside "$NAME" 'wget -qO- -T 9 http://joined'
outcome "leaves it" docker network disconnect "$NAME" "$task"
docker network rm "$NAME" >/dev/null
