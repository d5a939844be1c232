services:
  files:
    image: lab:1
    command: [httpd, -f, -h, /tmp]
    configs: [{source: greeting, target: /tmp/greeting}]
    healthcheck: {test: [CMD, wget, -Y, "off", -qO-, "http://127.0.0.1/greeting"], interval: 1s, retries: 60}
  client:
    image: lab:1
    command: [sleep, "3600"]
    networks: [default, front]
    depends_on:
      files: {condition: service_healthy}
configs:
  greeting: {content: hello}
networks:
  front: {external: true}
