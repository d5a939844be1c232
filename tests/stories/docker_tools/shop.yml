version: "3.8"
services:
  web:
    image: lab:1
    hostname: "slot-{{.Task.Slot}}"
    command: [sh, -c, "hostname | tee /tmp/index.html; exec httpd -f -h /tmp"]
    stop_grace_period: 1s
    networks: [front]
    ports: ["8080:80"]
    deploy:
      replicas: 2
      labels:
        traefik.enable: "true"
        traefik.http.routers.shop.rule: Host(`shop.test`)
        traefik.http.services.shop.loadbalancer.server.port: "80"
networks:
  front: {external: true}
