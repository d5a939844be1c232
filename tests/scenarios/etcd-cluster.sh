# Three members of etcd find each other by templated host names, and one returns with its volume after an update.
# Needs: programs
docker network create -d overlay "$NAME" >/dev/null
peers=etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
create "$NAME" --network "$NAME" --replicas 3 --hostname 'etcd{{.Task.Slot}}' --restart-delay 1s \
    --mount "type=bind,source=$DIR,target=/data" \
    -e 'ETCD_NAME=etcd{{.Task.Slot}}' -e 'ETCD_DATA_DIR=/data/{{.Task.Slot}}' -e "ETCD_INITIAL_CLUSTER=$peers" \
    -e 'ETCD_INITIAL_ADVERTISE_PEER_URLS=http://etcd{{.Task.Slot}}:2380' -e ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380 \
    -e 'ETCD_ADVERTISE_CLIENT_URLS=http://etcd{{.Task.Slot}}:2379' -e ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 \
    programs:1 etcd
wait_for inside "$NAME" 'etcdctl --endpoints etcd1:2379 put greeting hello'
timeout 120 docker service update --quiet --force --update-monitor 1s "$NAME" >&2
wait_for inside "$NAME" 'etcdctl endpoint health --cluster'
inside "$NAME" 'etcdctl member list | cut -d, -f2,3 | sort; etcdctl --endpoints etcd3:2379 get greeting'
