# A manager reports the creation, update and removal of services, networks, secrets and configs.
since=$(date +%s)
events() { docker events --since "$since" --until 0s -f scope=swarm -f "type=$1" --format '{{json .}}' | jq -c "select(.Actor.Attributes.name == \"$NAME\")"; }
seen() { wait_for eval "events $1 | grep '\"Action\":\"$2\"'"; }
docker network create -d overlay "$NAME" >/dev/null
for kind in secret config; do echo x | docker $kind create "$NAME" - >/dev/null; done
create "$NAME" --replicas 0 "${SLEEPER[@]}"
for kind in network secret config service; do seen $kind create; done
update "$NAME" --replicas 1
wait_for eval 'events service | grep replicas.new'
events service | jq -cS '.Actor.Attributes | select(.["replicas.new"])'
running "$NAME"
update "$NAME" --force --update-monitor 2s
wait_for eval 'events service | grep completed'
events service | jq -r '.Actor.Attributes["updatestate.new"] // empty'
for kind in network secret config service; do
    docker $kind rm "$NAME" >/dev/null
    seen $kind remove
done
