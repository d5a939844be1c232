# A service's health settings replace only those of the image that they give, and no value is cut.
base=$(docker create "$IMAGE" true)
check='HEALTHCHECK --interval=1s --timeout=7s --start-period=120s --start-interval=300ms --retries=1 CMD echo >>/out/$OUT; false'
docker commit --change "$check" "$base" "$REGISTRY/$NAME:1" >&2
docker rm "$base" >&2
start() {
    create "$NAME-$1" --constraint node.hostname==n1 --init --restart-condition none \
        --env "OUT=$1" --mount "type=bind,source=$DIR,target=/out" "${@:2}" "$REGISTRY/$NAME:1" sleep 999
}
start command --health-cmd 'echo >>/out/command; test -e /out/open'
start times --health-start-period 1s --health-retries 2
start large --health-cmd true --health-retries 500 --health-timeout 48h --health-interval 25h
start short --health-cmd false --health-start-period 1ms --health-start-interval 1ms --health-interval 50ms --health-retries 3

wait_for is 1 count "$NAME-times" Failed
wait_for is 1 count "$NAME-short" Failed
probed() { (($(lines command) >= 8)); }
wait_for probed
echo "in the image's start period: $(states "$NAME-command")"
touch open
running "$NAME-command"
running "$NAME-large"
for service in command times large short; do
    docker inspect "$(docker ps -aq -f "label=com.docker.swarm.service.name=$NAME-$service")" --format \
        "$service: {{with .Config.Healthcheck}}{{.Interval}} {{.Timeout}} {{.StartPeriod}} {{.StartInterval}} {{.Retries}}{{end}}"
done
