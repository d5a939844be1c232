# Several address pools, another ingress network, the user's own CA, and what scripts do with tokens and with a node that left.
# Needs: own hosts
docker swarm init --advertise-addr "$N1" --default-addr-pool 10.20.0.0/23 --default-addr-pool 10.30.0.0/16 >init
docker info --format 'pools: {{.Swarm.Cluster.DefaultAddrPool}}'
subnet() { docker network inspect "$1" --format '{{range .IPAM.Config}}{{.Subnet}}{{end}}'; }
has_subnet() { subnet "$1" | grep /; }
for name in first second third; do
    docker network create -d overlay --ipam-driver default $name >/dev/null
    wait_for has_subnet $name
    echo "$name: $(subnet $name)"
done

remove() { echo y | docker network rm "$1"; }
outcome "a second ingress" docker network create -d overlay --ingress other
outcome "remove ingress" remove ingress
wait_for is "" docker network ls -q -f name=ingress
docker service create -d --no-resolve-image -p 8080:80 "$IMAGE" 2>&1 | grep -o 'no ingress network is present'
outcome "create it again" docker network create -d overlay --ingress --subnet 10.11.0.0/16 --gateway 10.11.0.2 \
    --opt com.docker.network.driver.mtu=1200 my-ingress
wait_for has_subnet my-ingress
docker network inspect my-ingress --format '{{.Name}} {{.Ingress}} {{.IPAM.Config}} {{index .Options "com.docker.network.driver.mtu"}}'
docker service create -d --name web --replicas 0 --no-resolve-image -p 8080:80 "$IMAGE" >/dev/null
remove my-ingress 2>&1 | grep -o 'ingress network cannot be removed because service'
docker service rm web >/dev/null
outcome "remove it unused" remove my-ingress
create plain "$IMAGE" lab-tool serve
running plain
echo "a service without a network runs"

openssl ecparam -name prime256v1 -genkey -noout -out ca.key
openssl ecparam -name prime256v1 -genkey -noout -out other.key
openssl req -new -x509 -key ca.key -subj /CN=own-ca -days 3650 -addext keyUsage=keyCertSign -out ca.pem
outcome "a CA with another's key" docker swarm ca --rotate --quiet --ca-cert ca.pem --ca-key other.key
outcome "a CA with its key" docker swarm ca --rotate --quiet --ca-cert ca.pem --ca-key ca.key
docker swarm ca | openssl x509 -noout -subject

token=$(docker swarm join-token worker | grep -o 'SWMTKN-1-[^ ]*')
outcome "join" n2 docker swarm join --token "$token" "$N1:2377"
n2 docker swarm leave >/dev/null
wait_for is 1 eval 'docker node ls | grep -c Ready'
outcome "node rm after the leave" docker node rm n2
outcome "once more" docker node rm n2
docker swarm update --autolock | grep -o SWMKEY-1-

api /swarm >swarm.json
jq '.Spec | .TaskDefaults = {LogDriver: {Name: "local"}}' swarm.json >spec.json
api "/swarm/update?version=$(jq .Version.Index swarm.json)" --json @spec.json
echo "task defaults: $(api /swarm | jq -c .Spec.TaskDefaults)"
create logs "$IMAGE" lab-tool serve
running logs
docker inspect "$(container_of logs)" --format 'log driver: {{.HostConfig.LogConfig.Type}}'
