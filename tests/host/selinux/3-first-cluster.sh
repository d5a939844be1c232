# A stack on IPVS: confined containers read their secret, find each other by name, and answer on every node.
# A later step turns encryption on under requests.
join=$(n1 'netctl cluster init --no-encryption' | grep 'netctl cluster join')
n2 "$join"
n1 'netctl cluster update node-grace=10m'

n1 'echo sesame >password; cat >shop.yml' <<'END'
version: "3.8"
services:
  web:
    image: web:1
    init: true
    ports: ["8080:80"]
    secrets: [password]
    deploy: {placement: {constraints: [node.hostname==n1]}}
  store:
    image: web:1
    init: true
    secrets: [password]
    deploy: {placement: {constraints: [node.hostname==n2]}}
secrets:
  password: {file: password}
END
n1 'docker stack deploy --detach --resolve-image never -c shop.yml shop'
wait_for is 1/1 replicas shop_web
wait_for is 1/1 replicas shop_store
is 2 nodes_on ipvs
for node in $N1 $N2; do
    wait_for page $node:8080
    grep "^client .*$CLIENT" last-try
done
for node in n1 n2; do
    wait_for $node 'engine exec $(engine ps -q) sh -ec "grep -q :container_t: /proc/1/attr/current
        grep -q sesame /run/secrets/password
        wget -qO- -T 20 http://web/cgi-bin/who http://store/cgi-bin/who"'
done
doctor_passes
