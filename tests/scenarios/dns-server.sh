# A task or a plain container serves DNS on port 53, and still resolves services. `--dns` may name such a server.
docker network create -d overlay --attachable "$NAME" >/dev/null
here=(--network "$NAME" --constraint node.hostname==n1 --stop-grace-period 0s)
create "$NAME-4" "${here[@]}" --dns 127.0.0.1 "$IMAGE" lab-tool names --listen 0.0.0.0:53 --v4 192.0.2.4
create "$NAME-6" "${here[@]}" "$IMAGE" lab-tool names --listen '[::]:53' --v4 192.0.2.6
plain=$(docker run -d --rm --name "$NAME-plain" --network "$NAME" "$IMAGE" lab-tool names --listen 0.0.0.0:53 --v4 192.0.2.9)
running "$NAME-4"
running "$NAME-6"

dig_in() { n1 nsenter -n -t "$(docker inspect -f '{{.State.Pid}}' "$1")" dig +short +time=2 +tries=1 "${@:2}"; }
resolves() { dig_in "$1" @127.0.0.11 "${@:2}" | grep '^10\.'; }
four=$(container_of "$NAME-4")
six=$(container_of "$NAME-6")
wait_for resolves "$six" "$NAME-4"
wait_for resolves "$four" "$NAME-6"
address=$(resolves "$six" "$NAME-4")
for by in +notcp +tcp; do
    for server in four six plain; do
        echo "$server $by serves: $(dig_in "${!server}" @127.0.0.1 $by www.example.org)"
        outcome "$server $by resolves a service" resolves "${!server}" $by "$NAME-4"
    done
    echo "four $by serves another task: $(dig_in "$six" "@$address" $by www.example.org)"
    echo "four $by is its own resolver: $(dig_in "$four" @127.0.0.11 $by own.example.org)"
done

create "$NAME-client" "${here[@]}" --dns "$address" "$IMAGE" sleep 600
running "$NAME-client"
echo "a task is another's resolver: $(dig_in "$(container_of "$NAME-client")" @127.0.0.11 www.example.org)"
docker rm -f "$plain" >/dev/null
