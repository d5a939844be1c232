# A task waits for a node of its image's platform, and starts when the image fits.
foreign=$REGISTRY/$NAME:1
echo text >file
tar -c file | docker import --platform linux/s390x - "$foreign" >&2
docker push -q "$foreign" >&2
docker rmi "$foreign" >&2

# In the place of netctl, Swarm has only the docker command.
if [ "$ORCHESTRATOR" = netd ]; then
    n1 netctl service create "$NAME-own" --detach --with-registry-auth --image "$foreign" -- sleep 600 >&2
else
    docker service create -dq --with-registry-auth --name "$NAME-own" "$foreign" sleep 600 >&2
fi
docker service create -dq --with-registry-auth --endpoint-mode dnsrr --name "$NAME" "$foreign" sleep 600 >&2
unsupported() { docker service ps --no-trunc "$1" --format '{{.Error}}' | grep 'unsupported platform'; }
for service in "$NAME" "$NAME-own"; do
    wait_for unsupported "$service"
    states "$service"
    docker service inspect "$service" --format '{{json .Spec.TaskTemplate.Placement}}'
done

docker service update -dq --with-registry-auth --image "$REGISTRY/lab:1" --stop-grace-period 0s "$NAME" >&2
running "$NAME"
echo "runs with another image"
