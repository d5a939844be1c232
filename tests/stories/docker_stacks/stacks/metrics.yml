services:
  agent:
    image: example/agent
    command: --root /host
    environment: ["NODE={{.Node.Hostname}}"]
    ports: [{target: 9100, published: 9100, mode: host}]
    volumes: ["/proc:/host/proc:ro", "/var/log/:/host/log:ro", "/var/run/docker.sock:/var/run/docker.sock"]
    deploy:
      mode: global
      update_config: {parallelism: 0}
      resources: {limits: {memory: 64M}, reservations: {memory: 16M}}
  report:
    image: example/report
    user: "472"
    secrets: [token]
    logging: {options: {max-size: 1m}}
    deploy: {replicas: 0, restart_policy: {condition: none}}
secrets:
  token: {file: token.txt}
