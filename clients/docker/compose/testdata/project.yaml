# project.json is `docker compose -f project.yaml config --format json` of Compose 5.5.
name: laptop
services:
  app.test:
    image: app
    entrypoint: []
    command: echo $$HOME
    environment: ["FORMAT={{.x}}"]
    mem_limit: 1g
    cpus: 0.1
    cpu_shares: 512
    pids_limit: -1
    scale: 2
    shm_size: 1m
    gpus: all
    devices: ["/dev/a:/dev/b:r", vendor.example/class=name]
    tmpfs: ["/x:size=1m,mode=770,exec", "/y:uid=1,mode=700"]
    ports: ["8000-8010:81", "127.0.0.1:90:90/udp", "0.0.0.0:7:7", "[::]:7:7"]
    extra_hosts: {six: "::1"}
    ulimits: {core: 0}
    group_add: [5]
    security_opt: ["no-new-privileges:true", "label:type:spc_t"]
    secrets: [{source: token, mode: 0400}]
    configs: [page]
    links: ["db:sql"]
    volumes_from: ["db:ro"]
    depends_on:
      migrate: {condition: service_completed_successfully}
      debug: {condition: service_healthy, required: false}
  db:
    image: db
    container_name: the-db
    restart: unless-stopped
    healthcheck: {test: ping db}
    volumes: ["data:/data:z"]
    networks: {default: {ipv4_address: 10.77.0.2}}
  migrate:
    image: app
    network_mode: host
    ports: ["1:1"]
    volumes: ["/project/sql:/sql", "/etc/localtime:/etc/localtime"]
    depends_on: {db: {condition: service_healthy}}
    deploy: {resources: {reservations: {devices: [{capabilities: [gpu], device_ids: ["0", "1"]}]}}}
  debug: {image: app, profiles: [debug]}
networks:
  default: {driver: bridge, enable_ipv6: true, ipam: {config: [subnet: 10.77.0.0/24]}}
volumes: {data: }
secrets: {token: {environment: TOKEN}}
configs: {page: {content: "$$1"}}
