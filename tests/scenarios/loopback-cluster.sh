# A cluster on a loopback address runs services with names and ports. With another address, it takes a second node.
# Needs: own hosts
outcome "init" docker swarm init --advertise-addr 127.0.0.1
docker info --format 'address: {{.Swarm.NodeAddr}}'
docker network create -d overlay app >/dev/null
create web --network app -p mode=host,target=80,published=8080 "$IMAGE" lab-tool serve
create caller --network app "$IMAGE" lab-tool serve
running web
running caller
wait_for inside caller 'wget -qO- -T 2 http://web'
echo "a service calls the other by its name"
for address in 127.0.0.1 "$N1"; do
    wait_for n1 curl -sf -m 2 --noproxy '*' "http://$address:8080"
done
echo "the port answers on the loopback and on the host's address"

outcome "another address" docker swarm init --force-new-cluster --advertise-addr "$N1"
wait_for is "$N1" docker info --format '{{.Swarm.NodeAddr}}'
outcome "join" n2 docker swarm join --token "$(docker swarm join-token -q worker)" "$N1:2377"
wait_for is "Ready Ready" eval 'docker node ls --format {{.Status}} | xargs'
wait_for client curl -sf -m 2 --noproxy '*' "http://$N1:8080"
echo "the port still answers"
