name: comp
services:
  web:
    image: localhost/bb:1
    pull_policy: never
    command: httpd -f -p 80 -h /www
    ports: ["18085:80"]
    networks: [app, own]
    configs: [{source: page, target: /www/p.html}]
    secrets: [key]
    stop_grace_period: 1s
    healthcheck: {test: [CMD, "true"], interval: 1s}
  job:
    image: localhost/bb:1
    pull_policy: never
    command: sleep 3600
    networks: [own]
    stop_grace_period: 1s
    depends_on: {web: {condition: service_healthy}}
networks:
  app: {external: true}
  own: {driver: overlay, attachable: true}
configs: {page: {content: "<p>hello"}}
secrets: {key: {environment: NO_COLOR}}
