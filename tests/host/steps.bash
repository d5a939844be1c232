# What the lane's steps share. They run on the lab's client, in a folder that all of them use.
set -euo pipefail
trap 'echo "failed at ${BASH_SOURCE##*/}:$LINENO: $BASH_COMMAND"' ERR
trap 'status=$?; touch stop-requests; ((status == 0)) || evidence; exit $status' EXIT

N1=198.18.0.11 N2=198.18.0.12 CLIENT=198.18.0.101

# Runs a script on a guest, where `docker` uses netd's socket and `engine` dockerd's. It fails at its first failure.
guest() {
    local prelude='set -eo pipefail; export DOCKER_HOST=unix:///run/netd/docker.sock DEBIAN_FRONTEND=noninteractive
        engine() { env -u DOCKER_HOST docker "$@"; }'
    # One connection serves all commands, since a login takes an emulated CPU seconds.
    ssh -F none -i "$INPUTS/image/key" -o BatchMode=yes -o LogLevel=error -o ConnectTimeout=60 \
        -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o ServerAliveInterval=30 \
        -o ControlMaster=auto -o ControlPersist=yes -o ControlPath=/run/ssh-%h "root@$1" "$prelude; $2"
}
n1() { guest $N1 "$1"; }
n2() { guest $N2 "$1"; }

# Runs a command for each node at the same time, with the node's name as its first argument.
for_both() {
    "$1" n1 "${@:2}" &
    local first=$!
    "$1" n2 "${@:2}"
    wait $first
}
on() { "$1" "$2" </dev/null; }
both() { for_both on "$1"; }

say() { echo "  [$SECONDS s] $*"; }

wait_for() {
    local end=$((SECONDS + 420))
    until "$@" >last-try 2>&1; do
        if ((SECONDS >= end)); then
            echo "waited in vain for: $*"
            cat last-try
            return 1
        fi
        sleep 3
    done
}

is() {
    local got
    got=$("${@:2}") || true
    [ "$got" = "$1" ] || { echo "expected '$1', got '$got' from: ${*:2}"; false; }
}

refused() { ! "$@"; }

# Prints the answer of the page at ADDRESS:PORT.
page() { curl --noproxy '*' -gfsS --max-time "${PAGE_SECONDS:-20}" "http://$1/cgi-bin/who"; }

# Asks ADDRESS:PORT several times a second, until `no_request_failed`.
start_requests() {
    rm -f stop-requests
    while [ ! -e stop-requests ]; do
        page "$1" 2>&1 || echo "FAILED at $(date +%T)"
        sleep 0.3
    done >requests &
    requester=$!
}

no_request_failed() {
    touch stop-requests
    wait $requester
    say "$(grep -c '^client' requests) requests answered, $(grep -c FAILED requests || true) failed"
    ! grep -B1 FAILED requests && grep -q '^client' requests
}

# Counts the requests that have crossed the wire between the guests in the clear.
markers() { { grep -aoF /cgi-bin/who wire.pcap || true; } | wc -l; }

# Both nodes encrypt, and no request has shown on the wire since the switch.
still_encrypted() {
    local node
    for node in n1 n2; do
        wait_for $node "{ netctl status || true; } | grep 'on, 7947/udp, MTU 1370; 1 of 1 peer'"
    done
    say "markers on the wire: $(<plain-markers) without encryption, $(($(markers) - $(<plain-markers))) with it"
    is "$(<plain-markers)" markers
}

replicas() { n1 "docker service ls -f name=$1 --format '{{.Replicas}}'"; }

nodes_on() { n1 "netctl node ls -o wide | grep -cw $1"; }

install_netd() {
    "$1" 'cat >netd.deb' <"$INPUTS/netd.deb"
    "$1" 'apt-get install -qq -y ./netd.deb >/dev/null'
}

evidence() {
    local node
    for node in n1 n2; do
        echo "---- $node"
        $node 'netctl status || true; netctl task ls || true; journalctl -b -n 40 --no-pager -p info' || true
    done
}
