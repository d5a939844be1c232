# Prometheus with netd's alerts. It scrapes every node, and answers on each node's 127.0.0.1:9090.
#
#     netctl stack deploy -c /usr/share/netd/stacks/prometheus.yml monitoring
#
# The manual: /usr/share/doc/netd/docs/reference/monitoring.md
services:
  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
    configs:
      - {source: settings, target: /etc/prometheus/prometheus.yml}
      - {source: alerts, target: /etc/prometheus/alerts.yml}
    volumes: ["data:/prometheus"]
    ports: ["127.0.0.1:9090:9090"]
    deploy:
      labels:
        netd.read-metrics: "true"
        # `docker stack deploy` drops the address of a port.
        netd.publish.address: "127.0.0.1:9090"
        # When its node dies, alerts matter more than history.
        netd.volumes: move
      placement:
        constraints: [node.role == manager]
configs:
  # A config never changes. Raise CONFIG_VERSION when a file has changed.
  settings:
    name: prometheus-settings-${CONFIG_VERSION:-1}
    file: ../monitoring/prometheus.yml
  alerts:
    name: prometheus-alerts-${CONFIG_VERSION:-1}
    file: ../monitoring/alerts.yml
volumes:
  data:
