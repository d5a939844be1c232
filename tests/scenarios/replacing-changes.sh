# A new restart policy, health check or alias replaces the tasks, and a new label does not.
docker network create -d overlay "$NAME" >/dev/null
create "$NAME" --init --network "$NAME" --update-monitor 1s --mount "type=bind,src=$DIR,dst=/d" "$IMAGE" sh -c 'echo >>/d/runs; sleep 999'
running "$NAME"
change() {
    local before=$(lines runs)
    docker service update --detach "${@:3}" "$NAME" >/dev/null
    wait_for is $((before + $2)) lines runs
    running "$NAME"
    echo "$1: $(lines runs)"
}
change label 0 --label-add a=b
change restart 1 --restart-delay 1s
change alias 1 --network-rm "$NAME" --network-add "name=$NAME,alias=other"
change health 1 --health-cmd true --health-interval 200ms
