# New limits, container labels or log drivers reach the containers by replacing the tasks.
create "$NAME" --update-monitor 1s --constraint node.hostname==n1 "${SLEEPER[@]}"
running "$NAME"
change() {
    local before=$(running_ids "$NAME")
    update "$NAME" "${@:2}"
    wait_for eval 'running_ids "$NAME" | grep . | grep -v "$before"'
    docker inspect "$(container_of "$NAME")" --format "$2: $1"
}
change '{{.HostConfig.PidsLimit}}' --limit-pids 50
change '{{.HostConfig.Memory}}' --limit-memory 64M
change '{{.Config.Labels.colour}}' --container-label-add colour=red
change '{{.HostConfig.LogConfig.Type}}' --log-driver local
