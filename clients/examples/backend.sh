#!/bin/sh
# Runs a command on this node as a backend of a service that has no command of its own:
#
#     backend.sh SERVICE COMMAND [ARGUMENT...]
#
# On SIGTERM or Ctrl-C it drains the backend, then ends the command. It needs root, curl, jq and unshare.
set -eu

api() { # METHOD PATH [BODY]
    answer=$(curl -sS --fail-with-body --unix-socket "${NETD_SOCKET:-/run/netd/netd.sock}" \
        -X "$1" "http://netd$2" ${3:+-d "$3"}) || { printf '%s\n' "$answer" >&2; return 1; }
    printf '%s\n' "$answer"
}

# The script calls itself in new namespaces. There it attaches its own process, then becomes the command.
if [ "${1:?usage: backend.sh SERVICE COMMAND...}" = --inside ]; then
    service=$(api GET "/v1/services/$2")
    attach=$(printf %s "$service" | jq --argjson pid $$ \
        '{service: .name, network: .spec.networks[0], further: .spec.networks[1:], pid: $pid, ephemeral: true}')
    endpoint=$(api PUT "/v1/endpoints/$2-$$" "$attach")
    resolv_conf=$(mktemp)
    printf %s "$endpoint" | jq -r .resolv_conf >"$resolv_conf"
    chmod 644 "$resolv_conf"
    mount --bind "$resolv_conf" /etc/resolv.conf
    rm "$resolv_conf"
    shift 2
    exec "$@"
fi

unshare --net --mount sh "$0" --inside "$@" &
pid=$!
# netd removes an ephemeral endpoint when its process ends.
trap 'api POST "/v1/endpoints/$1-$pid/drain" || true; kill $pid; exit' TERM INT
wait $pid
