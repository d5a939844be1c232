# The cluster's limit decides how many tasks of a slot are listed, and how many containers stay.
# Needs: own cluster
# Nodes: 1
replace() {
    update web --force
    updated web
}
docker swarm update --task-history-limit 2 >/dev/null
create web --update-monitor 1s "${SLEEPER[@]}"
running web
for _ in 1 2 3; do replace; done
wait_for is 1 count web Shutdown
echo "limit 2: $(states web | xargs)"
docker service ps -q web >older
docker swarm update --task-history-limit 1 >/dev/null
for _ in 1 2; do replace; done
wait_for eval '! { docker service ps -q web; docker ps -a; } | grep -Ff older'
echo "limit 1: the older tasks and their containers are gone"
