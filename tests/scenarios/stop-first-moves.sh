# A successor starts when the old task has ended, whatever moves it. A drained node is empty.
# Needs: own cluster
mount="type=bind,src=$DIR,dst=/d"
writer='trap "echo stopping >>/d/$0; sleep 2; echo ended >>/d/$0; exit" TERM; echo started >>/d/$0; sleep 999 & wait'
moved() {
    wait_for is 4 lines db
    outcome "$1: on $(node_of db), after the old task's end" is started tail -n 1 db
    running db
    echo started >db
}

docker node update --label-add db=yes n2 >/dev/null
create db --mount "$mount" --restart-delay 100ms --update-monitor 1s --constraint node.labels.db==yes "$IMAGE" sh -c "$writer" db
create pinned --init --constraint node.hostname==n2 "$IMAGE" sleep 999
docker node update --availability pause n1 >/dev/null
create once --mount "$mount" --restart-condition none "$IMAGE" sh -c "$writer" once
running db
running pinned
running once
docker node update --availability active --label-add db=yes n1 >/dev/null

docker node update --availability drain n2 >/dev/null
moved drain
wait_for is '' n2 docker ps -q
wait_for is 1 count pinned Shutdown
echo "pinned: $(states pinned | sort | xargs)"
docker node update --availability active n2 >/dev/null
running pinned

docker node update --label-rm db n1 >/dev/null
moved label

docker service update --detach --constraint-rm node.labels.db==yes --constraint-add node.hostname==n1 db >/dev/null
moved constraint
echo "once: $(xargs <once), $(states once | xargs)"
