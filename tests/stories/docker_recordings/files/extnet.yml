version: "3.9"
services:
  web:
    image: localhost/bb:1
    command: sleep 3600
    networks: [nosuch]
    stop_grace_period: 1s
networks:
  nosuch: {external: true}
