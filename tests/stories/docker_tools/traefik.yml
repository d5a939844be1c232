version: "3.8"
services:
  traefik:
    image: lab:1
    command:
      - /traefik
      - --global.checknewversion=false
      - --global.sendanonymoususage=false
      - --entrypoints.web.address=:80
      - --providers.swarm.exposedbydefault=false
      - --providers.swarm.network=front
      - --providers.swarm.refreshseconds=1
    volumes:
      - PROGRAM:/traefik:ro
      - /var/run/docker.sock:/var/run/docker.sock:ro
    networks: [front]
    ports: ["8000:80"]
    deploy:
      placement:
        constraints: [node.role == manager]
networks:
  front: {external: true}
