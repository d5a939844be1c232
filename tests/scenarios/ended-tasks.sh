# A task that has ended for good runs again on request, and not after a reboot or a drain.
# Needs: own cluster
counted() { create "$1" --mount "type=bind,src=$DIR,dst=/d" --init --restart-delay 100ms "${@:3}" "$IMAGE" sh -c "echo >>/d/$1; $2"; }
runs() { echo "$1:$(for s in seed success failure spent once; do echo -n " $s=$(lines $s)"; done)"; }

docker node update --availability pause n1 >/dev/null
counted seed true --restart-condition none
counted success true --restart-condition on-failure
counted failure false --restart-condition none
counted spent false --restart-max-attempts 1
counted once 'sleep 999' --restart-condition none
counted witness 'sleep 999'
wait_for is 1 count seed Complete
wait_for is 1 count success Complete
wait_for is 1 count failure Failed
wait_for is 2 count spent Failed
running once
running witness
docker node update --availability active n1 >/dev/null
runs created

crash n2
boot n2
wait_for is 2 lines witness
running witness
runs rebooted
echo "history: $(states seed | xargs), $(states spent | xargs), $(states witness | wc -l)"

docker node update --availability drain n2 >/dev/null
wait_for is n1 node_of witness
running witness
docker node update --availability active n2 >/dev/null
overtake n2
runs drained
echo "listed: $(states seed | xargs), $(states failure | xargs)"

docker service update --detach --force seed >/dev/null
docker service scale --detach success=0 >/dev/null
wait_for is '' states success
docker service scale --detach success=1 >/dev/null
wait_for is 2 lines seed
wait_for is 2 lines success
runs asked
