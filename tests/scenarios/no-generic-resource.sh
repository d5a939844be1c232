# A stack may reserve 0 of a generic resource, as files with `value: ${GPUS:-0}` do.
cat >stack.yml <<END
services:
  app:
    image: $IMAGE
    init: true
    command: sleep 600
    deploy:
      endpoint_mode: dnsrr
      resources:
        reservations:
          generic_resources: [{discrete_resource_spec: {kind: gpu, value: 0}}]
END
outcome deployed docker stack deploy --detach --resolve-image never -c stack.yml "$NAME"
settled() { docker service ps --no-trunc "${NAME}_app" --format '{{.CurrentState}} {{.Error}}' | grep -oE '^Running|no suitable node'; }
wait_for settled
settled
