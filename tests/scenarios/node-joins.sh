# A new node gets the tasks of global services, and those that waited. It stops them when it leaves.
# Needs: own hosts
docker swarm init --advertise-addr "$N1" >/dev/null
create agent --mode global "${SLEEPER[@]}"
create web --replicas 2 "${SLEEPER[@]}"
create single --replicas 2 --replicas-max-per-node 1 "${SLEEPER[@]}"
running web 2
running single
n2 docker swarm join --availability drain --token "$(docker swarm join-token -q worker)" "$N1:2377" >/dev/null
wait_for is 'ready drain' docker node inspect n2 --format '{{.Status.State}} {{.Spec.Availability}}'
overtake n1
echo "joined drained: agent $(nodes_of agent)"
docker node update --availability active n2 >/dev/null
running agent 2
running single 2
echo "active: agent $(nodes_of agent), single $(nodes_of single), web $(nodes_of web)"
plain=$(n2 docker run -d --init "$IMAGE" sleep 999)
n2 docker swarm leave >/dev/null
wait_for is "$plain" n2 docker ps -q --no-trunc
n2 docker info --format 'after leaving: {{.Swarm.LocalNodeState}}'
