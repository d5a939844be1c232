# A task finds its own address as programs that cluster do, and its peers agree.
# Reports: moby/moby#27157, #30963, #32149, vernemq/docker-vernemq#373, deviantony/docker-elk#455,
# colinmollenhour/mariadb-galera-swarm#4.
for network in a b; do docker network create -d overlay "$NAME-$network" >/dev/null; done
create "$NAME-one" --network "$NAME-a" --hostname "$NAME-one" --init "$IMAGE" sleep 600
create "$NAME-two" --network "$NAME-a" --network "$NAME-b" --init "$IMAGE" sleep 600
create "$NAME-none" --init "$IMAGE" sleep 600
for service in one two none; do running "$NAME-$service"; done

own=$(inside "$NAME-one" 'hostname -i')
echo "addresses of its host name: $(wc -w <<<"$own")"
outcome 'eth0 has it' inside "$NAME-one" "ip -4 addr show eth0 | grep 'inet $own/'"
wait_for inside "$NAME-two" "nslookup -type=a tasks.$NAME-one. | grep -w $own"
echo 'a peer gets the same'

echo "lines for its host name with two networks: $(inside "$NAME-two" 'grep -c "[[:space:]]$(hostname)\$" /etc/hosts')"
outcome 'they have eth0 and eth1' inside "$NAME-two" 'ip link show eth0 && ip link show eth1'
outcome 'its host name resolves without a network' inside "$NAME-none" 'hostname -i | grep -v "^127\."'
inside "$NAME-one" 'grep -v "$(hostname)" /etc/hosts' | tr -s '\t' ' ' | grep -E 'localhost'
