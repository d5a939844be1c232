# Tools name the networks host and bridge by the ids in dockerd's list. Its other networks take no service.
post() {
    jq -n --arg name "$NAME-$1" --arg image "$IMAGE" --arg id "$(docker network inspect "$2" --format '{{.ID}}')" '{
        Name: $name, EndpointSpec: {Mode: "dnsrr"},
        TaskTemplate: {
            ContainerSpec: {Image: $image, Args: ["sleep", "99"], Init: true},
            Placement: {Constraints: ["node.hostname==n2"]}, Networks: [{Target: $id}]}}' >"$1.json"
    n1 curl -s -o /dev/null -w "$1: %{http_code}\n" --unix-socket "$SOCKET" http://docker/services/create --json "@$1.json"
}
docker network create "$NAME" >/dev/null
post host host
post bridge bridge
post local "$NAME"
running "$NAME-host"
running "$NAME-bridge"
outcome "the host's address" inside "$NAME-host" "ip -4 address | grep -q $N2/"
docker network rm "$NAME" >/dev/null
