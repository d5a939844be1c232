# With a host-mode port and a free node, a start-first update starts a new task before the old one stops.
script='trap "echo stop $V >>/d/log; exit" TERM; echo start $V >>/d/log; httpd -f -p 80 & wait'
create "$NAME" -e V=1 -p mode=host,target=80,published=8471 --update-order start-first --update-monitor 1s \
    --mount "type=bind,src=$DIR,dst=/d" "$IMAGE" sh -c "$script"
running "$NAME"
docker service update --detach --env-add V=2 "$NAME" >/dev/null
wait_for is completed docker service inspect "$NAME" --format '{{.UpdateStatus.State}}'
wait_for grep 'stop 1' log
head -n 3 log
