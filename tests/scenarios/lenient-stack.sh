# A stack file with unusual values runs.
cat >stack.yml <<END
version: "3.9"
services:
  odd:
    image: $IMAGE
    init: true
    isolation: default
    entrypoint: [sh, -c, 'echo "[\$\$0]" >/tmp/argument; exec sleep 600']
    command: [""]
    extra_hosts: ["host.docker.internal:host-gateway"]
    ulimits: {noFile: 2048}
    deploy:
      endpoint_mode: dnsrr
      resources:
        limits: {memory: 4096G}
  port:
    image: $IMAGE
    ports: [{target: 80, published: 18471, mode: overlay}]
    deploy: {replicas: 0}
END
outcome deployed docker stack deploy --detach --resolve-image never -c stack.yml "$NAME"
running "${NAME}_odd"
inside "${NAME}_odd" 'cat /tmp/argument; ulimit -n'
inside "${NAME}_odd" 'ping -c1 -W5 host.docker.internal >/dev/null && echo the host answers'
docker service inspect "${NAME}_odd" --format '{{json .Spec.TaskTemplate.ContainerSpec.Hosts}}'
docker service inspect "${NAME}_port" --format '{{range .Spec.EndpointSpec.Ports}}{{.PublishMode}}{{end}}'
