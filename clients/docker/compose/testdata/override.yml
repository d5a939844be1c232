# Lies over every-key.yml, with a case for each rule of merging.
services:
  short:
    ports: ["22:2222", "23:23"]
    logging: {options: {max-size: 2m}}
    networks: {front: {aliases: [new]}}
    deploy: {replicas: 2}
  long:
    image: redis:8
    command: other
    entrypoint: []
    environment: {HEX: "", WORD: null, FLOAT: 2, NOTHING: "", NEW: a}
    labels: {a: "", d: 4}
    dns: 192.0.2.55
    extra_hosts: ["z:192.0.2.9"]
    init: false
    tty: false
    stop_grace_period: 0s
    ulimits: {nofile: 5}
    logging: {options: {max-size: 2m}}
    healthcheck: {test: [CMD, "false"], retries: 0, interval: 2s}
    networks: {front: {driver_opts: {b: 2}}, default: null}
    volumes: ["data:/v"]
    secrets: [key]
    deploy:
      replicas: 0
      update_config: {parallelism: 0, delay: 0s, order: stop-first}
      placement: {constraints: [node.labels.a == b], max_replicas_per_node: 0}
      resources: {limits: {cpus: "0", memory: "0"}}
  empty: {logging: {driver: syslog}, init: true, volumes: [/z, /a]}
  added: {image: a, deploy: null}
networks:
  front: {labels: [c=d]}
configs:
  named: {external: true}
