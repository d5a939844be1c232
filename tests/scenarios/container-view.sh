# A task's container shows its ports, address and traffic, and its host name is its short id.
base=$(n2 docker create "$IMAGE" true)
n2 docker commit --change 'EXPOSE 80 9000' "$base" "$REGISTRY/$NAME:1" >&2
n2 docker rm "$base" >&2
docker network create -d overlay "$NAME" >&2
create "$NAME" --constraint node.hostname==n2 --network "$NAME" --init \
    -p mode=host,target=80,published=8485 -p mode=host,target=53,published=8453,protocol=udp "$REGISTRY/$NAME:1" sleep 999
running "$NAME"
id=$(container_of "$NAME")
n2 docker ps -f "id=$id" --format '{{.Ports}}'
n2 docker port "$id"
n2 docker inspect "$id" --format '{{json .HostConfig.PortBindings}} {{json .Config.ExposedPorts}}'
for filter in publish=8485 publish=8453 publish=8400-8499/udp expose=9000; do
    outcome "$filter" is "$id" n2 docker ps -q -f "id=$id" -f "$filter"
done
outcome "the host name is the short id" is "$id" inside "$NAME" hostname
address=$(n2 docker inspect "$id" --format "{{(index .NetworkSettings.Networks \"$NAME\").IPAddress}}")
outcome "/etc/hosts gives it the inspected address" inside "$NAME" "grep -x '$address.$id' /etc/hosts"
inside "$NAME" "ping -c 1 -W 1 $SWITCH" >&2
has_traffic() { n2 docker stats --no-stream --format '{{.NetIO}}' "$id" | grep -vx '0B / 0B'; }
outcome "stats counts traffic" has_traffic
outcome "/etc/hostname has it" is "$id" inside "$NAME" 'cat /etc/hostname'
whole=$(n2 docker inspect "$id" --format '{{.Id}}')
echo "mounted from containers/ID:" $(inside "$NAME" "grep /containers/$whole/ /proc/self/mountinfo" | cut -d' ' -f5 | sort)
plain=$(n2 docker create --label netd.task=inherited.1 "$IMAGE" true | cut -c-12)
for wanted in true false 1 0 perhaps; do
    echo "is-task=$wanted:" $(n2 docker ps -aq -f "id=$id" -f "id=$plain" -f "is-task=$wanted" 2>&1 | sed "s/$id/task/; s/$plain/plain/")
done
n2 docker rm "$plain" >&2
