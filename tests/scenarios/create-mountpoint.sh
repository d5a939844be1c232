# A bind with CreateMountpoint creates its source.
jq -n --arg name "$NAME" --arg image "$IMAGE" --arg source "$DIR/new/data" '{
    Name: $name, EndpointSpec: {Mode: "dnsrr"},
    TaskTemplate: {RestartPolicy: {Condition: "none"}, ContainerSpec: {
        Image: $image, Args: ["touch", "/data/file"],
        Mounts: [{Type: "bind", Source: $source, Target: "/data", BindOptions: {CreateMountpoint: true}}]}}}' >service.json
n1 curl -s --unix-socket "$SOCKET" http://docker/services/create --json @service.json >&2
wait_for eval 'states "$NAME" | grep -E "Complete|Rejected|Failed"'
states "$NAME"
outcome "the host has the file" test -e new/data/file
