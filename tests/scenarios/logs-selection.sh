# A service's log has both streams of all tasks. It can be cut by task, by number of lines and by time.
create "$NAME" --replicas 2 -e 'SLOT={{.Task.Slot}}' --init "$IMAGE" sh -c 'echo error $SLOT >&2; sleep 1; echo early $SLOT; sleep 2; echo late $SLOT; sleep 999'
log() { docker service logs --raw "$@" 2>/dev/null | sort | xargs; }
wait_for is 'early 1 early 2 late 1 late 2' log "$NAME"
echo "standard error: $(docker service logs --raw "$NAME" 2>&1 >/dev/null | sort | xargs)"
echo "tail: $(log --tail 1 "$NAME")"
task=$(docker service ps -q -f "name=$NAME.2" "$NAME")
echo "task: $(log "$task")"
echo "since: $(log --since "$(docker service logs --raw --timestamps "$task" 2>&1 | awk '/late/ {print $1}')" "$task")"
docker service logs --tail 1 "$task" | sed "s/${task:0:12}/ID/; s/@n[12] */@NODE /"
