# The cluster's limit decides how many tasks of a slot are listed.
# Needs: own cluster
# Nodes: 1
docker swarm update --task-history-limit 2 >/dev/null
create web -e V=1 --update-monitor 1s "${SLEEPER[@]}"
replace() {
    update web --env-add "V=$1"
    wait_for is "$1" versions web
}
running web
for version in 2 3 4; do replace $version; done
wait_for is 3 versions web shutdown
echo "limit 2: $(states web | xargs)"
docker swarm update --task-history-limit 1 >/dev/null
replace 5
replace 6
wait_for eval '! versions web shutdown | grep "[34]"'
wait_for eval '(($(docker ps -aq -f label=com.docker.swarm.service.name=web | wc -l) <= 2))'
echo "limit 1: the older tasks and their containers are gone"
