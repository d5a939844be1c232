# The configuration in ../stacks/prometheus.yml.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: netd
    http_sd_configs:
      # netd answers here inside the tasks of a service with the label netd.read-metrics.
      - url: http://127.0.0.11:9377/targets
        refresh_interval: 5s
