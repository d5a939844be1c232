# In a start-first update every task has the volume and the host name of a slot, and no slot is ever without a task.
# Without the label, netd would stop each writer first.
create "$NAME" --replicas 2 --constraint node.hostname==n1 --label netd.volumes=move --update-order start-first --update-monitor 1s \
    --hostname 'db{{.Task.Slot}}' --mount "src=$NAME-{{.Task.Slot}},dst=/data" --mount "type=bind,src=$DIR,dst=/d" "$IMAGE" \
    sh -c 'trap "echo $(hostname) -1 >>/d/log; exit" TERM; echo $(hostname) 1 >>/d/log; sleep 999 & wait'
wait_for is 2 lines log
running "$NAME" 2
docker service update --detach --env-add A=1 "$NAME" >/dev/null
PATIENCE=150 wait_for is completed docker service inspect "$NAME" --format '{{.UpdateStatus.State}}'
running "$NAME" 2
echo "host names: $(cut -d' ' -f1 log | sort -u | xargs)"
echo "volumes: $(docker volume ls -q | grep "^$NAME" | xargs)"
echo "tasks: $(docker service ps "$NAME" --format '{{.Name}}' | grep -o "$NAME.*" | sort -u | xargs)"
awk '!(tasks[$1] += $2) {gaps++} END {print "gaps:", gaps + 0}' log
