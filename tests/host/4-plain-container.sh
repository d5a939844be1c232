# A container of `docker run` joins an overlay, and reaches a service there by its name.
n1 'docker network create -d overlay --attachable open >/dev/null
    docker service create --name inner --detach --quiet --no-resolve-image --init --network open \
        --constraint node.hostname==n1 web:1'
wait_for is 1/1 replicas inner
n2 'docker run -d --name guest --init --network open web:1 >/dev/null'
wait_for n2 'docker exec guest wget -qO- -T 20 http://inner/cgi-bin/who'
cat last-try
