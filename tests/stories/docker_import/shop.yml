# Two tiers. A Swarm on a kernel without IPVS needs PORTS=host and ENDPOINTS=dnsrr.
version: "3.8"
services:
  web:
    image: ${IMAGE}
    command: sh -c 'exec lab-tool serve --via db:80 --task $${NETD_SLOT:+netd-}web-${RELEASE}'
    init: true
    ports:
      - {published: 80, target: 80, mode: "${PORTS:-ingress}"}
    configs: [motd]
    deploy:
      mode: global
      endpoint_mode: ${ENDPOINTS:-vip}
      update_config: {monitor: 1s}
  db:
    image: ${IMAGE}
    command: sh -c 'exec lab-tool serve --task $${NETD_SLOT:+netd-}db-${RELEASE}'
    init: true
    secrets: [password]
    healthcheck:
      test: echo BYE | nc 127.0.0.1 80
      interval: 1s
      start_period: 60s
    deploy:
      replicas: 2
      endpoint_mode: ${ENDPOINTS:-vip}
      update_config: {monitor: 1s}
      placement:
        constraints: [node.labels.disk == ssd]
configs:
  motd: {file: motd}
secrets:
  password: {file: password}
