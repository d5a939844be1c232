# A service moves from Swarm's ingress to netd under requests, as docs/from-swarm.md says, and none fails.
both 'ufw disable; rm /etc/docker/daemon.json; systemctl restart docker'
join=$(n1 "engine swarm init --advertise-addr $N1" | grep -o 'swarm join --token .*')
n2 "engine $join"
n1 'engine service create --name front --detach --quiet --no-resolve-image --init --replicas 2 -p 8090:80 web:1'
for_both install_netd
both 'netd-run setup-docker'
beside='--listen-addr 0.0.0.0:12377 --gossip-port 17946'
join=$(n1 "netctl cluster init $beside --data-path-port 14789 --advertise-addr $N1" | grep 'netctl cluster join')
n2 "$join $beside --advertise-addr $N2"
wait_for is 2/2 n1 "engine service ls --format '{{.Replicas}}'"
wait_for page $N1:8090
wait_for page $N2:8090
say 'Swarm answers'

n1 'netctl import swarm front --yes'
start_requests $N2:8090
n1 'netctl import swarm front --yes --hand-over --drain 10s'
wait_for is '' n2 'engine ps -q -f label=com.docker.swarm.task -f label=com.docker.swarm.service.name=front \
    | grep -vxF "$(engine ps -q -f label=netd.task)"'
no_request_failed
# Swarm's ingress hides the client's address, and netd keeps it.
head -1 requests | refused grep "$CLIENT"
tail -1 requests | grep "$CLIENT"
