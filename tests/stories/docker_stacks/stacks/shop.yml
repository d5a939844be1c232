version: "3.8"
x-rollout: &rollout
  update_config: {parallelism: 2, order: start-first, failure_action: rollback, monitor: 10m}
services:
  web:
    image: example/shop:${TAG}
    ports: ["8080:80"]
    networks: [proxy, back]
    env_file: web.env
    configs: [{source: site.conf, target: /etc/shop/site.conf}]
    healthcheck: {test: curl -f localhost, interval: 1s}
    deploy:
      <<: *rollout
      replicas: 2
      labels: [traefik.enable=true]
  db:
    image: postgres:17
    networks: {back: {aliases: [postgres]}}
    secrets: [DB_PASSWORD]
    volumes: ["data:/var/lib/postgresql/data"]
    deploy:
      endpoint_mode: dnsrr
      placement: {constraints: [node.role == worker, node.labels.disk == ssd]}
networks:
  proxy: {external: true}
  back: {internal: true}
volumes:
  data:
configs:
  site.conf: {file: ./conf/site.conf}
secrets:
  DB_PASSWORD: {external: true}
