# Has the place of Portainer's agent, whose requests the story replays.
version: "3.8"
services:
  agent:
    image: lab:1
    command: [sleep, "3600"]
    networks: [agents]
    deploy:
      mode: global
      placement:
        constraints: [node.platform.os == linux]
networks:
  agents: {driver: overlay, attachable: true}
