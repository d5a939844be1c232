# `logs --follow` also shows the tasks that start later. The log of a task with a terminal needs `--raw`.
create "$NAME" -e V=1 --update-monitor 1s --init "$IMAGE" sh -c 'echo version $V; sleep 999'
running "$NAME"
timeout 100 docker service logs --raw --follow "$NAME" >followed 2>&1 &
wait_for grep 'version 1' followed
update "$NAME" --env-add V=2
wait_for grep 'version 2' followed
cat followed
create "$NAME-tty" --tty --init "$IMAGE" sh -c 'test -t 1 && echo terminal >&2; sleep 999'
wait_for eval 'docker service logs --raw "$NAME-tty" | grep terminal'
docker service logs --raw "$NAME-tty" | cat -v
outcome "without --raw" docker service logs "$NAME-tty"
