# A service keeps the digest that its tag had, until an update names the image again.
base=$(n2 docker create "$IMAGE" true)
push() {
    n2 docker commit --change "ENV VERSION=$1" "$base" "$REGISTRY/$NAME:latest" >&2
    n2 docker push -q "$REGISTRY/$NAME:latest" >&2
}
version() {
    updated "$NAME"
    echo "$1: $(inside "$NAME" 'echo $VERSION')"
}
push 1
docker service create --name "$NAME" --detach --with-registry-auth --endpoint-mode dnsrr --constraint node.hostname==n1 --update-monitor 1s \
    --init "$REGISTRY/$NAME" sleep 999 >&2
running "$NAME"
docker service inspect "$NAME" --format '{{.Spec.TaskTemplate.ContainerSpec.Image}}' | sed 's,.*/,,; s/sha256:.*/DIGEST/'
push 2
docker service update --detach --force "$NAME" >&2
version --force
docker service update --detach --with-registry-auth --image "$REGISTRY/$NAME" "$NAME" >&2
version --image
n2 docker rm "$base" >&2
