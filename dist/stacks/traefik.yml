# Traefik on every manager, at port 80 of every node. It routes to labelled services on the network `proxy`.
#
#     netctl stack deploy -c /usr/share/netd/stacks/traefik.yml proxy
#
# The managers must run netd-docker-api. The manual: /usr/share/doc/netd/docs/guides/https.md
services:
  traefik:
    image: ${TRAEFIK_IMAGE:-traefik:v3.7}
    command:
      - --global.checknewversion=false
      - --global.sendanonymoususage=false
      - --entrypoints.web.address=:80
      - --providers.swarm.exposedbydefault=false
      - --providers.swarm.network=proxy
      # Give each routed service the label `netd.drain-delay: 5s`, so that its tasks outlast the next poll.
      - --providers.swarm.refreshseconds=2
      - --providers.providersthrottleduration=100ms
      # A dead node refuses nothing, and the default is 30s.
      - --serverstransport.forwardingtimeouts.dialtimeout=2s
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    networks: [proxy]
    ports: ["80:80"]
    deploy:
      mode: global
      placement:
        constraints: [node.role == manager]
networks:
  proxy:
    name: proxy
    attachable: true
