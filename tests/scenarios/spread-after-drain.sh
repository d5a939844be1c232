# A node stays empty after its maintenance, until `update --force` spreads the tasks again.
# Needs: own cluster
create web --replicas 4 --update-monitor 1s --restart-delay 100ms "${SLEEPER[@]}"
running web 4
echo "created: $(nodes_of web)"
docker node update --availability drain n2 >/dev/null
wait_for is 'n1 n1 n1 n1' nodes_of web
docker node update --availability active n2 >/dev/null
overtake n2
echo "active again: $(nodes_of web)"
update web --force --env-add V=2
wait_for is '2 2 2 2' versions web
echo "forced: $(nodes_of web)"
