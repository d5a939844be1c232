# Redis Cluster forms from the addresses of tasks.SERVICE, and a replica follows its master by name.
# Needs: programs
docker network create -d overlay "$NAME" >/dev/null
create "$NAME" --network "$NAME" --replicas 3 programs:1 redis-server --cluster-enabled yes --protected-mode no --dir /tmp
create "$NAME-master" --network "$NAME" programs:1 redis-server --protected-mode no --dir /tmp
create "$NAME-replica" --network "$NAME" programs:1 redis-server --replicaof "$NAME-master" 6379 --dir /tmp
running "$NAME" 3
members="getent ahostsv4 tasks.$NAME | awk '/STREAM/ {print \$1 \":6379\"}'"
wait_for is 3 inside "$NAME" "$members | wc -l"
wait_for inside "$NAME" "redis-cli --cluster create \$($members) --cluster-yes"
wait_for inside "$NAME" 'for key in a b c; do redis-cli -c set $key $key | grep OK || exit; done'
inside "$NAME" 'for key in a b c; do redis-cli -c get $key; done; redis-cli cluster info | grep -E "state|known"' | tr -d '\r'

wait_for inside "$NAME-master" 'redis-cli set first 1'
wait_for is 1 inside "$NAME-replica" 'redis-cli get first'
docker service update --quiet --force --update-monitor 1s "$NAME-master" >&2
wait_for inside "$NAME-master" 'redis-cli set second 2'
wait_for is 2 inside "$NAME-replica" 'redis-cli get second'
echo 'the replica follows a replaced master'
