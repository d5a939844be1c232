version: "3.9"
x-log: &log
  driver: json-file
  options: {max-size: 1m, max-file: "2"}
services:
  web:
    image: localhost/bb:1
    command: ["httpd", "-f", "-p", "80", "-h", "/www"]
    hostname: "web-{{.Task.Slot}}"
    user: "0"
    working_dir: /www
    environment: {MODE: a, TASK: "{{.Task.Name}}"}
    ports:
      - target: 80
        published: 18082
        protocol: tcp
        mode: host
      - "18083:80/udp"
    networks:
      front: {aliases: [www, site]}
      back:
    configs:
      - source: page
        target: /www/page.html
        uid: "0"
        gid: "0"
        mode: 0444
    secrets:
      - source: key
        target: key.txt
        mode: 0400
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1/index.html"]
      interval: 2s
      timeout: 2s
      retries: 3
      start_period: 5s
    logging: *log
    stop_grace_period: 2s
    stop_signal: SIGTERM
    init: true
    read_only: true
    sysctls: {net.core.somaxconn: "512"}
    ulimits: {nofile: {soft: 1024, hard: 2048}}
    cap_add: [NET_ADMIN]
    cap_drop: [MKNOD]
    dns: [198.18.0.11]
    dns_search: [example.test]
    extra_hosts: ["db.example.test:198.18.0.12"]
    tmpfs: [/scratch]
    volumes:
      - data:/data
      - type: tmpfs
        target: /cache
        tmpfs: {size: 1048576}
    labels: {container.label: "1"}
    deploy:
      mode: replicated
      replicas: 2
      endpoint_mode: vip
      labels: {service.label: "1"}
      placement:
        constraints: [node.platform.os == linux, node.labels.zone != z9]
        preferences: [{spread: node.labels.zone}]
        max_replicas_per_node: 2
      resources:
        limits: {cpus: "0.50", memory: 64M, pids: 50}
        reservations: {cpus: "0.05", memory: 16M}
      restart_policy: {condition: on-failure, delay: 1s, max_attempts: 3, window: 10s}
      update_config: {parallelism: 1, delay: 1s, failure_action: rollback, monitor: 2s, max_failure_ratio: 0.1, order: start-first}
      rollback_config: {parallelism: 0, delay: 0s, failure_action: pause, monitor: 2s, order: stop-first}
  agent:
    image: localhost/bb:1
    command: sleep 3600
    networks: [back]
    stop_grace_period: 1s
    deploy: {mode: global, endpoint_mode: dnsrr}
  old:
    image: localhost/bb:1
    command: sleep 3600
    networks: [back]
    stop_grace_period: 1s
networks:
  front:
    driver: overlay
    attachable: true
    ipam: {config: [{subnet: 198.19.200.0/24}]}
    labels: {net.label: "1"}
  back:
    driver: overlay
    internal: true
volumes:
  data:
configs:
  page: {file: ./page.html}
secrets:
  key: {file: ./key.txt, labels: {secret.label: "1"}}
