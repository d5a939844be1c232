# httpd closes each connection after its answer, so only the delay keeps a task that leaves.
services:
  web:
    image: lab:1
    hostname: "slot-{{.Task.Slot}}"
    command: [sh, -c, "hostname > /tmp/index.html; exec httpd -f -h /tmp"]
    healthcheck: {test: [CMD, wget, -Y, "off", -qO-, "http://127.0.0.1"], interval: 2s, retries: 10}
    stop_signal: SIGKILL
    networks: [proxy]
    deploy:
      replicas: 2
      placement: {constraints: [node.role == worker]}
      update_config: {monitor: 1s}
      labels:
        netd.drain-delay: 8s
        traefik.enable: "true"
        traefik.http.routers.shop.rule: Host(`shop.test`)
        traefik.http.services.shop.loadbalancer.server.port: "80"
networks:
  proxy: {external: true}
