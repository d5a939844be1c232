# The tasks of a removed stack are listed until they have stopped, and `stack rm --detach=false` waits for that.
cat >stack.yml <<END
services:
  slow:
    image: $IMAGE
    command: [sh, -c, 'trap "until test -e /d/go; do sleep 0.2; done; touch /d/ended; exit" TERM; sleep 999 & wait']
    stop_grace_period: 30s
    volumes: ["$DIR:/d"]
    deploy: {endpoint_mode: dnsrr}
END
docker stack deploy --detach --resolve-image never -c stack.yml "$NAME" >/dev/null
running "${NAME}_slow"
docker service rm "${NAME}_slow" >/dev/null
wait_for is Remove docker stack ps "$NAME" --format '{{.DesiredState}}'
docker stack ps "$NAME" --format '{{.DesiredState}} {{.CurrentState}}' | cut -d' ' -f1,2
(sleep 2; touch go) &
timeout 30 docker stack rm --detach=false "$NAME" >/dev/null
outcome "ended when the command returns" test -e ended
wait_for is '' docker stack ps -q "$NAME"
