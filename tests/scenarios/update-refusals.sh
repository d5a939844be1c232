# An update cannot change a service's name or mode, and must be based on its newest version.
create "$NAME" --replicas 0 "${SLEEPER[@]}"
api "/services/$NAME" >first.json
send() {
    jq ".Spec | $2" first.json >spec.json
    echo "$1: $(api "/services/$NAME/update?version=$(jq .Version.Index first.json)" --json @spec.json -o reply.json -w '%{http_code}') $(jq -r .message reply.json)"
}
send name '.Name += "-new"'
send mode '.Mode = {Global: {}}'
send job '.Mode = {ReplicatedJob: {}} | del(.UpdateConfig, .RollbackConfig)'
send label '.Labels.a = "b"'
send outdated '.Labels.a = "c"'
