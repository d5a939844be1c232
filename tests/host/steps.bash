# What the lane's steps share. They run on the lab's client, in a folder that all of them use.
set -Eeuo pipefail
trap 'echo "failed at ${BASH_SOURCE##*/}:$LINENO, called from lines ${BASH_LINENO[*]}: ${BASH_COMMAND:0:60}" >&2' ERR
trap 'status=$?; touch stop-requests; ((status == 0)) || evidence; exit $status' EXIT

N1=198.18.0.11 N2=198.18.0.12 CLIENT=198.18.0.101
REPOSITORY=${BASH_SOURCE%/*}/../..
# The address that make-release gives to the release.
SITE=http://$CLIENT:8000

# Runs a script on a guest, where `docker` uses netd's socket and `engine` dockerd's. It fails at its first failure.
guest() {
    local prelude='set -eo pipefail; export DOCKER_HOST=unix:///run/netd/docker.sock DEBIAN_FRONTEND=noninteractive
        PATH=$PATH:/opt/netd/bin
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
    local end=$((SECONDS + ${WAIT_SECONDS:-420}))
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

wait_for_boot() {
    WAIT_SECONDS=900 wait_for n1 true
    wait_for n2 true
    both 'systemctl is-system-running --wait >/dev/null || systemctl --failed'
    say "$(n1 'echo "Linux $(uname -r), $(systemctl --version | head -1), $(engine --version)"')"
    is '2 systemd' n1 "engine info -f '{{.CgroupVersion}} {{.CgroupDriver}}'"
}

# Gives both nodes the image web:1, whose page names the client and the task's host. An import on each node would make
# two different images, which netd reports as a problem.
import_image() {
    n1 'mkdir -p image/bin image/www/cgi-bin; cat >image/www/cgi-bin/who' <<'END'
#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
echo "client $REMOTE_ADDR host $(hostname)"
END
    n1 'chmod +x image/www/cgi-bin/who; cp /usr/bin/busybox image/bin; chroot image /bin/busybox --install /bin
        tar -C image -c . | engine import -c "CMD [\"httpd\", \"-f\", \"-h\", \"/www\"]" - web:1 >/dev/null'
    n1 'engine save web:1' | n2 'engine load --quiet >/dev/null'
}

# Sends the command $2... to the Redis on n1's loopback, and compares the first line of the reply with $1.
database_answers() {
    is "$1" n1 "timeout 60 bash -c 'exec 3<>/dev/tcp/127.0.0.1/6379; echo ${*:2} >&3; head -1 <&3' | tr -d '\r'"
}

install_netd() {
    "$1" 'cat >netd.deb' <"$INPUTS/netd.deb"
    "$1" 'apt-get install -qq -y ./netd.deb >/dev/null'
}

# Puts the genuine release into the folder `site`, which the story serves.
serve_release() {
    rm -rf site
    cp -r "$INPUTS/release" site
}

tamper() { "$REPOSITORY/tests/host/tamper" "$@"; }

# `netctl node add` with the arguments $2 fails on n1, and prints the pattern $1.
add_fails() {
    refused n1 "netctl node add $2" 2>&1 | tee said
    grep -q "$1" said
}

# Each run examines all nodes and gives them 20 s, which a busy emulated CPU can miss.
doctor_passes() {
    wait_for n1 'netctl doctor'
    wait_for n2 'netctl doctor'
}

switch_to_ebpf() {
    both "sed -i 's/^\\[datapath\\]\$/&\\nmode = \"ebpf\"/' /etc/netd/config.toml; systemctl restart netd"
}

# Prints a node's devices whose names begin like netd's, unless NetworkManager's configuration excludes them (reason 74).
managed_devices() {
    "$1" 'nmcli -g GENERAL.DEVICE,GENERAL.REASON device show || echo nv-unknown' |
        awk -v RS= '/^n[vwx]/ && $2 != 74 { print $1 }'
}

# Reloads firewalld and restarts NetworkManager under requests to ADDRESS:PORT.
survives_neighbours() {
    local node
    start_requests "$1"
    # netd restores what is deleted, so only the kernel's events show a loss.
    both 'ip -o monitor link address route rule >events 2>&1 &
        firewall-cmd --quiet --reload; systemctl restart NetworkManager; nm-online -qs -t 300; sleep 10; kill $!'
    no_request_failed
    for node in n1 n2; do
        is '' $node "grep Deleted events | grep -E ' n[vwx][0-9a-h]|proto 110|metric $((0x6e64))'"
        is '' managed_devices $node
    done
}

# Makes a Swarm whose service `front` publishes port 8090.
start_swarm() {
    local join
    join=$(n1 "engine swarm init --advertise-addr $N1" | grep -o 'swarm join --token .*')
    n2 "engine $join"
    n1 'engine service create --name front --detach --quiet --no-resolve-image --init --replicas 2 -p 8090:80 web:1'
    # An emulated CPU that also starts these tasks can take over a minute to verify netd's eBPF programs.
    wait_for is 2/2 n1 "engine service ls --format '{{.Replicas}}'"
}

join_beside_swarm() {
    local join beside='--listen-addr 0.0.0.0:12377 --gossip-port 17946'
    join=$(n1 "netctl cluster init $beside --data-path-port 14789 --advertise-addr $N1" | grep 'netctl cluster join')
    n2 "$join $beside --advertise-addr $N2"
}

# Moves `front` from Swarm's ingress to netd under requests.
hand_over() {
    wait_for is 2/2 n1 "engine service ls --format '{{.Replicas}}'"
    wait_for page $N1:8090
    wait_for page $N2:8090
    say 'Swarm answers'

    n1 'netctl import swarm front --yes'
    start_requests $N2:8090
    n1 'netctl import swarm front --yes --hand-over --drain 10s'
    wait_for is '' n2 'engine ps -q -f label=com.docker.swarm.task -f label=com.docker.swarm.service.name=front \
        | grep -vxF "$(engine ps -q -f label=netd.task)"'
    no_request_failed
    # Swarm's ingress hides the client's address, and netd keeps it.
    head -1 requests | refused grep "$CLIENT"
    tail -1 requests | grep "$CLIENT"
}

evidence() {
    local node
    for node in n1 n2; do
        echo "---- $node"
        $node 'netctl status || true; netctl task ls || true; journalctl -b -n 40 --no-pager -p info' || true
    done
}
