# Two nodes of RabbitMQ share a cookie as a secret, and cluster by their host names.
# Needs: programs
docker network create -d overlay "$NAME" >/dev/null
printf cookie | docker secret create "$NAME" - >/dev/null
printf '%s\n' 'cluster_formation.peer_discovery_backend = classic_config' \
    'cluster_formation.classic_config.nodes.1 = rabbit@mq1' 'cluster_formation.classic_config.nodes.2 = rabbit@mq2' |
    docker config create "$NAME" - >/dev/null
create "$NAME" --network "$NAME" --hostname 'mq{{.Task.Slot}}' --init --user 4242 -e HOME=/home/mq \
    -e RABBITMQ_MNESIA_BASE=/tmp/data -e RABBITMQ_LOG_BASE=/tmp/log -e PATH=/usr/lib/rabbitmq/bin:/usr/bin \
    --secret "source=$NAME,target=/home/mq/.erlang.cookie,uid=4242,mode=0600" \
    --config "source=$NAME,target=/etc/rabbitmq/rabbitmq.conf" programs:1 rabbitmq-server
started() { timeout 20 docker service logs "$NAME" 2>&1 | grep -c 'Starting broker.* completed\|^.*completed with'; }
PATIENCE=100 wait_for is 1 started
docker service scale --detach "$NAME=2" >/dev/null
PATIENCE=100 wait_for is 2 started
inside "$NAME" 'rabbitmqctl -q eval "lists:sort(rabbit_nodes:all_running())."'
