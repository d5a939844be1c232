# Only `--force` removes a living node, whose tasks then move. The last manager can neither be demoted nor removed.
# Needs: own cluster
create web --replicas 2 --restart-delay 100ms "${SLEEPER[@]}"
create agent --mode global "${SLEEPER[@]}"
running web 2
running agent 2
outcome "demote the last manager" docker node demote n1
outcome "remove it" docker node rm --force n1
outcome "it leaves" docker swarm leave
outcome "a worker lists services" n2 docker service ls
outcome "remove a living worker" docker node rm n2
outcome "with force" docker node rm --force n2
wait_for is 'n1 n1' nodes_of web
wait_for is 1/1 replicas agent
echo "nodes: $(docker node ls --format '{{.Hostname}}' | xargs), web: $(replicas web)"
