# A paused node keeps its tasks and gets no new ones. A drained one loses global tasks too. Waiting tasks start when it is active.
# Needs: own cluster
availability() { docker node update --availability "$1" n2 >/dev/null; }
create web --replicas 2 --restart-delay 100ms "${SLEEPER[@]}"
create agent --mode global "${SLEEPER[@]}"
running web 2
running agent 2
availability pause
update web --replicas 4
create late --mode global "${SLEEPER[@]}"
create pinned --constraint node.hostname==n2 "${SLEEPER[@]}"
running web 4
running late
echo "paused: web $(nodes_of web), agent $(nodes_of agent), late $(nodes_of late)"
pending pinned
availability drain
wait_for is '' n2 docker ps -q
wait_for is 'n1 n1 n1 n1' nodes_of web
wait_for is 1/1 replicas agent
availability active
running agent 2
running late 2
running pinned
echo "active: web $(nodes_of web), agent $(nodes_of agent), late $(nodes_of late)"
