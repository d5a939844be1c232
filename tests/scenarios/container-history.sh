# Ended containers stay up to the history limit with their logs and files, until the service goes.
echo sesame | docker secret create "$NAME" - >&2
script='echo >>/out/runs; run=$(wc -l </out/runs); echo file of $run >/result; echo first of $run; echo last of $run
    [ $run -lt 6 ] || exec sleep 999; exit 3'
create "$NAME" --constraint node.hostname==n1 --init --restart-delay 100ms --secret "$NAME" \
    --container-label colour='dark red' --env SIZE=9 --log-driver json-file --log-opt labels=colour --log-opt env-regex=^SI \
    --mount "type=bind,source=$DIR,target=/out" "$IMAGE" sh -c "$script"
containers() { docker ps -aq -f "label=com.docker.swarm.service.name=$NAME" "$@"; }
how_many() { containers "$@" | wc -l; }
log() { docker service logs --raw "$@" "$NAME" | sort; }
wait_for is 6 lines runs
running "$NAME"
wait_for is 4 how_many -f status=exited
oldest=$(containers | tail -1)
docker inspect "$oldest" --format '{{.State.Status}} {{.State.ExitCode}}'
docker logs "$oldest"
docker cp "$oldest:/result" - | tar -xO
has_last() { log | grep 'last of 6'; }
wait_for has_last
echo "all: $(log | grep first | xargs)"
echo "tail: $(log --tail 1 | xargs)"
log --details | grep 'last of 6' | sed 's/\(com.docker.swarm.[a-z]*.id\)=[a-z0-9]*/\1/g'

create "$NAME-once" --constraint node.hostname==n1 --restart-condition none --secret "$NAME" "$IMAGE" sh -c 'echo done >/result'
wait_for is 1 count "$NAME-once" Complete
once() { docker ps -aq -f "label=com.docker.swarm.service.name=$NAME-once"; }
copied() { docker cp "$(once):/result" - | tar -xO; }
wait_for copied
copied
docker service rm "$NAME" "$NAME-once" >&2
wait_for is 0 how_many
wait_for is '' once
docker secret rm "$NAME" >&2
