# Uses every key in each of its forms. The comparison with Docker's client sets SET=value and EMPTY=.
version: "3.13"
x-base: &base
  image: nginx
  user: first
x-more: &more {user: second, hostname: merged}
services:
  short:
    <<: [*base, *more]
    command: sh -c "echo \"a\tb\" 'c'" '' d\ e#f
    entrypoint: |
      /init # comment
      --flag
    env_file: app.env
    environment: [TEXT=a=b, A=1, A1=2, EMPTY, BARE]
    labels: [a=1, bare]
    sysctls: [net.core.somaxconn=1024]
    extra_hosts: ["b:192.0.2.1", "a=[2001:db8::1]", "c:2001:db8::2", nothing]
    dns: 192.0.2.53
    dns_search: example.org
    healthcheck: {test: curl -f localhost}
    networks: [front, default, old]
    ports: [81, 9-10, 22:22, "53:53/UDP", 70-71:80-81/sctp, 90-91:80, "127.0.0.1:85:80", "[::1]:86:80"]
    volumes: [/anonymous, "data:/data:ro,nocopy", "./a/../b/:/b:rshared,z", "~/c:/c", "/d/:/d:ro,rw", "v:/drive", "kept:/k"]
    secrets: [key, given]
    configs: [page]
    restart: on-failure:3
    ulimits: {nproc: 100, memlock: -1}
    logging: {driver: local}
  long:
    <<: *base
    image: docker.io/library/redis:7
    x-note: anything
    command: [
      "a",
      b
    ]
    entrypoint: ["/bin/sh", "-c"]
    env_file: [./app.env]
    environment:
      SET: ""
      NOTHING:
      OCTAL: 0755
      NOT_OCTAL: 089
      HEX: 0x1F
      GROUPED: 1_000
      FLOAT: 1.10
      MILLION: 1234567.5
      HUGE: 1e21
      TINY: .00001
      WORD: yes
      TAGGED: !!str 010
      DATE: 2024-01-31
      TIME: 2024-01-31T10:00:00Z
      OFFSET: 2024-01-31T10:00:00.50+01:15
      NO_ZONE: 2024-01-31T10:00:00
      FOLDED: >
        Grüße,
        世界
      PLAIN: $SET ${SET} $$SET ${UNSET}
      DEFAULTS: ${EMPTY:-a} ${EMPTY-b} ${UNSET-c} ${SET:-d} ${UNSET:-${SET}}
      UNBRACED: $SET-suffix
    labels: {a: 1, b: null, c: kept}
    sysctls: {net.ipv4.ip_forward: 1}
    extra_hosts: {a: 192.0.2.1, a1: "[::1]", b: null}
    dns: [192.0.2.53, 192.0.2.54]
    dns_search: [a.example]
    cap_add: [net_admin, CAP_CHOWN]
    cap_drop: [chown, KILL]
    credential_spec: {config: page}
    hostname: "{{.Node.Hostname}}"
    init: true
    isolation: default
    oom_score_adj: ${UNSET:--500}
    read_only: ${UNSET:-yes}
    stdin_open: true
    tty: true
    stop_grace_period: 1m30.5s
    stop_signal: SIGUSR1
    working_dir: /srv
    ulimits: {nofile: {soft: 10, hard: "${UNSET:-20}"}}
    logging: {driver: json-file, options: {max-size: 1m, max-file: 3, tag: null}}
    healthcheck: {test: [CMD, "true"], interval: 1h, timeout: 500ms, retries: 3, start_period: 5us, start_interval: .5s}
    networks:
      front: {aliases: [www], driver_opts: {a: 1}, ipv4_address: 10.1.0.5, ipv6_address: "fd00::5"}
      back:
    ports:
      - {target: 80, published: "${UNSET:-8080}", protocol: udp, mode: host}
      - target: 443
    volumes:
      - {type: volume, source: nfs, target: /v, read_only: true, volume: {nocopy: true, subpath: sub}}
      - {type: bind, source: here, target: /b, consistency: cached, bind: {propagation: slave}}
      - {type: tmpfs, target: /t, tmpfs: {size: 4096}}
      - {type: npipe, source: '\\.\pipe\a', target: /p}
      - {type: cluster, source: data, target: /c}
      - {type: cluster, source: "group:g", target: /g}
      - {type: image, source: alpine, target: /i}
    secrets:
      - {source: key, target: /etc/key, uid: "1", gid: "2", mode: 0400}
      - source: vault
    configs:
      - {source: named, target: /page, mode: 0}
    deploy:
      mode: replicated
      replicas: ${UNSET:-3}
      endpoint_mode: DNSRR
      labels: {traefik.enable: "true"}
      update_config: {parallelism: 2, delay: 10s, failure_action: rollback, monitor: 1m, max_failure_ratio: 0.3, order: start-first}
      rollback_config: {parallelism: 0}
      restart_policy: {condition: on-failure, delay: 0s, max_attempts: 2, window: 2m}
      placement: {constraints: [node.role == worker], preferences: [{spread: node.labels.zone}], max_replicas_per_node: 2}
      resources:
        limits: {cpus: "0.7", memory: 1.5GiB, pids: 100}
        reservations:
          cpus: 1/4
          memory: 20 m
          generic_resources: [{discrete_resource_spec: {kind: gpu, value: 2}}]
  ignored:
    image: registry.example:5000/team/app
    build: {context: ., dockerfile: D, args: [a], labels: [b], cache_from: [c], network: d, target: e, shm_size: 1, extra_hosts: [], other: 1}
    cgroup_parent: a
    cgroupns_mode: host
    container_name: a
    depends_on: [long]
    devices: [/dev/null]
    domainname: a
    expose: [80, "81"]
    external_links: [a]
    ipc: host
    links: [long]
    mac_address: 02:00:00:00:00:01
    network_mode: host
    pid: host
    privileged: true
    restart: unless-stopped
    security_opt: [no-new-privileges]
    shm_size: 64m
    tmpfs: /run
    userns_mode: host
  empty:
    image: team/app@sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
    command: ""
    dns: []
    init: false
    stop_grace_period: 0s
    healthcheck: {}
    logging: {}
    networks: []
    deploy: {replicas: 0, update_config: {}, restart_policy: {}, resources: {limits: {}}}
  global:
    image: index.docker.io/team/app
    cap_drop: [all, kill]
    credential_spec: {file: a.json}
    healthcheck: {disable: true}
    networks: [host]
    restart: "no"
    deploy: {mode: global, labels: [a=b]}
  job: {image: a, credential_spec: {registry: a}, deploy: {mode: replicated-job, replicas: 2}}
  global-job: {image: localhost/a, build: ., deploy: {mode: global-job}}
networks:
  front:
    driver: overlay
    driver_opts: {encrypted: "", mtu: 1400}
    attachable: true
    ipam: {driver: default, config: [{subnet: 10.1.0.0/24}, {subnet: "fd00::/64"}]}
    labels: [a=b]
  back: {name: backbone, internal: "${UNSET:-on}", ipam: {driver: default}}
  old: {external: {name: legacy}}
  host: {external: true}
  unused:
volumes:
  data:
  kept: {external: true}
  nfs: {name: shared, driver: local, driver_opts: {type: nfs}, labels: {a: b}, x-cluster-spec: {group: g}}
secrets:
  key: {file: ./app.env, labels: {a: b}, template_driver: golang}
  given: {external: true, name: given-2}
  vault: {driver: vault, driver_opts: {path: a}}
configs:
  page: {file: app.env, template_driver: golang, labels: [a]}
  named: {file: app.env, name: page-2}
