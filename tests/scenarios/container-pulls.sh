# A tag without a digest is pulled at each start. If that fails, the node's copy runs.
base=$(n2 docker create "$IMAGE" true)
push() {
    n2 docker commit --change "ENV VERSION=$1" "$base" "$REGISTRY/$NAME:latest" >&2
    n2 docker push -q "$REGISTRY/$NAME:latest" >&2
}
flags=(--constraint node.hostname==n1 --with-registry-auth --init --mount "type=bind,source=$DIR,target=/out")
push 1
create "$NAME" "${flags[@]}" "$REGISTRY/$NAME:latest" sh -c 'echo version $VERSION >>/out/runs; exec sleep 999'
wait_for is 1 lines runs
push 2
docker service update --detach --force "$NAME" >&2
wait_for is 2 lines runs
n1 docker tag "$IMAGE" "$REGISTRY/$NAME:unpushed"
create "$NAME-local" "${flags[@]}" "$REGISTRY/$NAME:unpushed" sh -c 'echo local copy >>/out/runs; exec sleep 999'
wait_for is 3 lines runs
cat runs
n2 docker rm "$base" >&2
