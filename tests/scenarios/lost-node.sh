# The death of a node starts neither its completed tasks elsewhere, nor those that may never restart.
# Needs: own cluster
counted() { create "$1" --mount "type=bind,src=$DIR,dst=/d" --init --restart-delay 100ms "${@:3}" "$IMAGE" sh -c "echo >>/d/$1; $2"; }

docker swarm update --dispatcher-heartbeat 1s >/dev/null
[ "$ORCHESTRATOR" = swarm ] || n1 netctl cluster update --node-grace 1s >/dev/null
docker node update --availability pause n1 >/dev/null
counted seed true --restart-condition on-failure
counted once 'sleep 999' --restart-condition none
counted witness 'sleep 999'
wait_for is 1 count seed Complete
running once
running witness
docker node update --availability active n1 >/dev/null
crash n2
wait_for is 2 lines witness
overtake n1
echo "seed=$(lines seed) once=$(lines once)"
