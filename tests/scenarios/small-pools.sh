# The default pool may be cut into subnets down to /29.
# Needs: own hosts
# Nodes: 1
init() { docker swarm init --advertise-addr "$N1" --default-addr-pool "$1" --default-addr-pool-mask-length "$2"; }
subnets() { docker network inspect ingress app --format '{{.Name}} {{range .IPAM.Config}}{{.Subnet}}{{end}}'; }
outcome "/30" init 198.19.0.0/16 30
outcome "/26" init 198.19.0.0/16 26
docker network create -d overlay app >&2
wait_for is 2 eval 'subnets | grep -c /'
subnets
docker swarm leave --force >&2
outcome "/28 of a /26" init 198.19.1.0/26 28
docker network create -d overlay app >&2
create on-app --init --network app "$IMAGE" sleep 999
create on-none --init "$IMAGE" sleep 999
running on-app
running on-none
subnets
