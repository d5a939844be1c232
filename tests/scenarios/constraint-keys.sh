# Constraints select nodes by role, id, host name, address, platform and label. All of them must hold.
wait_for docker node update --label-add "$NAME=a" n2
number=0
where() {
    local service=$NAME-$((++number))
    create "$service" --replicas 2 --replicas-max-per-node 1 $(printf -- '--constraint %s ' "${@:2}") "${SLEEPER[@]}"
    wait_for is 2 eval 'docker service ps "$service" --format "{{.Node}}{{.Error}}" | grep -c .'
    echo "$1: $(docker service ps "$service" --format '{{.Node}}' | sort | xargs)"
    docker service rm "$service" >/dev/null
}
where manager node.role==manager
where "no manager" node.role!=manager
where id "node.id==$(docker node inspect n2 --format '{{.ID}}')"
where "host name" node.hostname!=n2
where address "node.ip==$N2"
where subnet "node.ip!=$N2/32"
where linux node.platform.os==linux "node.platform.arch==$(uname -m)"
where windows node.platform.os==windows
where "a missing label differs" "node.labels.$NAME!=a"
where contradiction "node.labels.$NAME==a" node.role==manager
