# Services join macvlan and bridge networks of the scope swarm, alone or beside an overlay.
config() { $1 docker network create --config-only --subnet 192.0.2.0/24 --gateway 192.0.2.1 --ip-range "$2" -o parent=eth0 "$NAME-config"; }
config n1 192.0.2.32/28 >/dev/null
config n2 192.0.2.48/28 >/dev/null
docker network create -d macvlan --scope swarm --attachable --config-from "$NAME-config" "$NAME-lan" >/dev/null
docker network create -d bridge --scope swarm "$NAME-bridge" >/dev/null
broken() { docker network create -d macvlan --scope swarm --config-from "$NAME-absent" "$NAME-broken"; }
broken 2>&1 | grep -o 'configuration network .* does not exist'
docker network create --config-only --subnet 203.0.113.0/24 -o parent=eth0 "$NAME-absent" >/dev/null
broken >/dev/null
docker network create -d overlay "$NAME-app" >/dev/null
docker network ls --format '{{.Name}} {{.Driver}} {{.Scope}}' | grep "^$NAME-"
docker network inspect "$NAME-lan" --format 'from {{.ConfigFrom.Network}}'

create "$NAME-one" --constraint node.hostname==n1 --network "$NAME-lan" --restart-delay 1ms "$IMAGE" lab-tool serve
create "$NAME-two" --constraint node.hostname==n2 --network "$NAME-lan" --network "$NAME-app" "$IMAGE" lab-tool serve
create "$NAME-three" --constraint node.hostname==n1 --network "$NAME-bridge" --network "$NAME-app" "$IMAGE" lab-tool serve
create "$NAME-none" --constraint node.hostname==n2 --network "$NAME-broken" "$IMAGE" lab-tool serve
for service in one two three; do running "$NAME-$service"; done
address() { inside "$NAME-$1" 'ip -4 address' | grep -o "$2[0-9.]*/[0-9]*"; }
echo "one: $(address one 192.0.2), two: $(address two 192.0.2)"
outcome "three is on a bridge" inside "$NAME-three" 'ip route get 203.0.113.1 | grep "via 172\."'
inside "$NAME-one" 'ip -4 address show eth0 | grep -c 192.0.2.32; ip route get 203.0.113.1 | grep -o "via [0-9.]*"'
docker inspect "$(container_of "$NAME-one")" --format "inspect: {{(index .NetworkSettings.Networks \"$NAME-lan\").IPAddress}}"
wait_for inside "$NAME-one" 'wget -qO- -T 2 http://192.0.2.48'
echo "one reaches two on the link"
wait_for inside "$NAME-three" "wget -qO- -T 2 http://$NAME-two"
wait_for inside "$NAME-two" "wget -qO- -T 2 http://$NAME-three"
echo "two and three reach each other on the overlay"
outcome "a plain container on the link" docker run --rm --network "$NAME-lan" "$IMAGE" wget -qO- -T 5 http://192.0.2.48
outcome "one on a network that is not attachable" docker run --rm --network "$NAME-bridge" "$IMAGE" true

old=$(container_of "$NAME-one")
docker kill "$old" >/dev/null
replaced() { [ "$(container_of "$NAME-one")" != "$old" ] && inside "$NAME-one" 'wget -qO- -T 2 http://192.0.2.48'; }
wait_for replaced
echo "its successor reaches two"
why() { docker service ps "$NAME-none" --no-trunc --format '{{.Error}}' | grep -m1 -o "configuration network .* does not exist"; }
wait_for why
why

outcome "remove it in use" docker network rm "$NAME-lan"
docker service rm "$NAME"-{one,two,three,none} >/dev/null
outcome "remove it" docker network rm "$NAME"-{lan,bridge,broken,app}
wait_for is "" eval 'n2 docker network ls | grep $NAME-lan'
wait_for n2 docker network rm "$NAME-config"
wait_for n1 docker network rm "$NAME-config"
