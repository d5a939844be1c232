# The steps by hand give a cluster on IPVS whose stack answers on every node, with the client's address.
for_both install_netd
both 'netd-run setup-docker; systemctl enable --quiet --now netd-docker-driver netd-docker-api'
say installed

# A later step turns encryption on under requests.
join=$(n1 'netctl cluster init --no-encryption' | grep 'netctl cluster join')
n2 "$join"
# An emulated host needs minutes to boot.
n1 'netctl cluster update node-grace=10m'

n1 'cat >shop.yml' <<'END'
version: "3.8"
services:
  web:
    image: web:1
    init: true
    ports: ["8080:80"]
    deploy: {replicas: 2}
END
n1 'docker stack deploy --detach --resolve-image never -c shop.yml shop'
wait_for is 2/2 replicas shop_web
for node in $N1 $N2; do
    wait_for page $node:8080
    page $node:8080 | grep "^client .*$CLIENT"
done
is 2 nodes_on ipvs
n1 'docker exec $(docker ps -q | head -1) cat /proc/1/attr/current | grep docker-default'
doctor_passes
