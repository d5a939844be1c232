# A service whose tasks cannot start is accepted. They wait, or are rejected with the reason.
error_has() { docker service ps --no-trunc "$1" --format '{{.Error}}' | grep -E "$2"; }
sleeper=(--init --restart-delay 1s "$IMAGE" sleep 600)

outcome reservation create "$NAME-large" --reserve-memory 4096G "${sleeper[@]}"
outcome key create "$NAME-key" --constraint 'colour!=red' "${sleeper[@]}"
outcome role create "$NAME-role" --constraint 'node.role!=boss' --placement-pref spread=colour "${sleeper[@]}"
outcome source create "$NAME-source" --mount "type=bind,source=$DIR/later,target=/data" "${sleeper[@]}"
outcome target create "$NAME-target" --mount type=volume,target=data "${sleeper[@]}"
outcome image create "$NAME-image" --mount "type=image,source=$REGISTRY/lab:1,target=/data" "${sleeper[@]}"

for service in large key; do
    wait_for error_has "$NAME-$service" 'no suitable node'
    states "$NAME-$service"
done
running "$NAME-role"
wait_for error_has "$NAME-target" 'absolute'
wait_for error_has "$NAME-source" 'bind source path does not exist'
mkdir later
running "$NAME-source"
echo "starts once the source exists"
