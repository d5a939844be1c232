# The steps that every scenario may use. README.md lists them.
set -u

# The lab reads requests from the script's output, and replies on its input. No command may take either.
exec {requests}>&1 {replies}<&0 </dev/null
lab() {
    local IFS=$'\t'
    echo "@lab $*" >&"$requests"
    read -r -u "$replies"
}
crash() { lab crash "$1"; }
boot() { lab boot "$1"; }
cut_cable() { lab cut "$1"; }
heal_cable() { lab heal "$1"; }
restart_engine() { lab restart_engine "$1"; }
import_image() { lab import_image "$@"; }

# Those that begin with this scenario's name, and not with the longer name of another.
own_services() {
    local longer
    longer=$(cd "${BASH_SOURCE%/*}" && ls -- "$NAME"-*.sh 2>/dev/null | sed 's/^/^/; s/\.sh$//')
    timeout 20 docker service ls --format '{{.Name}}' 2>/dev/null | grep -iE "^$NAME(\$|[-_])" | grep -iv "${longer:-^$}"
}

# Frees the shared lab of this scenario's services, and tells the lab not to wait for commands in the background.
finish() {
    local status=$?
    jobs -p | xargs -r kill 2>/dev/null
    own_services | xargs -r docker service rm >/dev/null 2>&1
    echo "@lab end" >&"$requests"
    exit "$status"
}
trap finish EXIT

create() {
    local name=$1
    shift
    docker service create --name "$name" --detach --quiet --no-resolve-image --endpoint-mode dnsrr "$@" >/dev/null
}

wait_for() {
    local end=$((SECONDS + ${PATIENCE:-60}))
    until "$@" >/dev/null 2>"$DIR.last"; do
        if ((SECONDS >= end)); then
            echo "never: $*"
            cat "$DIR.last" >&2
            docker service ps --no-trunc $(docker service ls -q) >&2
            exit 1
        fi
        sleep 0.3
    done
}

is() {
    local expected=$1 got
    shift
    got=$("$@")
    [ "$got" = "$expected" ] || { echo "got: $got" >&2; false; }
}

states() { docker service ps "$1" --format '{{.CurrentState}}' | cut -d' ' -f1; }
count() { states "$1" | grep -cx "$2"; }
running() { wait_for is "${2:-1}" count "$1" Running; }
lines() { cat "$1" 2>/dev/null | wc -l; }
node_of() { docker service ps "$1" -f desired-state=running --format '{{.Node}}' | head -1; }
container_of() { "${2:-$(node_of "$1")}" docker ps -q -f "label=com.docker.swarm.service.name=$1" | head -1; }

inside() {
    local node
    node=$(node_of "$1")
    "$node" docker exec "$(container_of "$1" "$node")" sh -c "$2"
}

outcome() {
    local what=$1
    shift
    if "$@" >&2; then echo "$what: yes"; else echo "$what: no"; fi
}

# A task that was wrongly started before this step is ahead of the two runs that it waits for.
overtake() {
    create "$NAME-later" --constraint "node.hostname==$1" --mount "type=bind,src=$DIR,dst=/d" --restart-delay 500ms \
        "$IMAGE" sh -c "echo >>/d/later-$1"
    wait_for awk 'END {exit NR < 2}' "$DIR/later-$1"
    docker service rm "$NAME-later" >/dev/null
}

# The last arguments of `create` for a task that only runs.
SLEEPER=(--init "$IMAGE" sleep 999)
# The same for a task that is healthy at once in version 1, and after `open_gates` in later versions.
GATED=(-e V=1 --health-cmd 'test $V = 1 || test -e /open' --health-interval 1s --health-retries 900 "${SLEEPER[@]}")

closed_gates() {
    local node container
    for node in n1 n2; do
        for container in $($node docker ps -q -f "label=com.docker.swarm.service.name=$1"); do
            $node docker exec "$container" sh -c 'test "$V" != 1 -a ! -e /open' && echo "$node $container"
        done
    done >"$DIR.gates"
    (($(lines "$DIR.gates") >= $2))
}

open_gates() {
    local node container
    wait_for closed_gates "$1" "$2"
    while read -r node container; do $node docker exec "$container" touch /open; done <"$DIR.gates"
}

# Swarm refuses an update as out of sequence if the service's status changes meanwhile.
update() { wait_for docker service update --detach --no-resolve-image "${@:2}" "$1"; }
update_state() { docker service inspect "$1" --format '{{if .UpdateStatus}}{{.UpdateStatus.State}}{{else}}none{{end}}'; }
updated() { PATIENCE=120 wait_for is "${2:-completed}" update_state "$1"; }

api() { n1 curl -s --unix-socket "$SOCKET" "http://docker$1" "${@:2}"; }
tasks() { api /tasks --get --data-urlencode "filters={\"service\": {\"$1\": true}}"; }
replicas() { docker service ls -f "name=$1" --format '{{.Name}} {{.Replicas}}' | sed -n "s/^$1 //p"; }
running_ids() { tasks "$1" | jq -r '.[] | select(.Status.State == "running").ID'; }
nodes_of() { docker service ps "$1" --format '{{.Node}} {{.CurrentState}}' | awk '$2 == "Running" {print $1}' | sort | xargs; }
progress() { echo "running [$(versions "$1")], starting [$(versions "$1" starting)], $(update_state "$1")"; }

versions() {
    tasks "$1" | jq -r --arg state "${2:-running}" \
        '[.[] | select(.Status.State == $state).Spec.ContainerSpec.Env[]? | select(startswith("V="))[2:]] | sort | join(" ")'
}

pending() {
    wait_for eval "docker service ps --no-trunc $1 | grep 'Pending.*no suitable node'"
    echo "$1 waits for a node"
}
