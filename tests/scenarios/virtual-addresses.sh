# A service has one virtual address in each network, keeps it through updates, and has none with dnsrr.
docker network create -d overlay --subnet 10.201.1.0/24 "$NAME-a" >/dev/null
docker network create -d overlay --subnet 10.201.2.0/24 "$NAME-b" >/dev/null
addresses() { docker service inspect "$NAME" | jq -r '.[0].Endpoint.VirtualIPs[]?.Addr' | sort; }
expect() {
    wait_for is "$2" eval 'addresses | wc -l'
    echo "$1: $(addresses | sed 's,[0-9]*/,x/,' | xargs)"
}
docker service create --name "$NAME" --detach --no-resolve-image --replicas 0 --network "$NAME-a" "$IMAGE" >/dev/null
expect created 1
first=$(addresses)
update "$NAME" --env-add A=1 --network-add "$NAME-b"
expect "a second network" 2
outcome "the first is kept" eval 'addresses | grep -Fx "$first"'
update "$NAME" --network-rm "$NAME-a"
expect "without the first" 1
update "$NAME" --endpoint-mode dnsrr
expect dnsrr 0
update "$NAME" --endpoint-mode vip
expect vip 1
