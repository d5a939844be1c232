# For `promtool test rules`: half an hour of health, then half an hour with every fault.
rule_files: [../../../dist/monitoring/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="netd"}', values: 1+0x30 0+0x30}
      - {series: 'netd_cluster_joined{job="netd"}', values: 1+0x30 0+0x30}
      - {series: 'netd_members{job="netd", state="down"}', values: 0+0x30 1+0x30}
      - {series: 'netd_raft_is_leader{job="netd"}', values: 1+0x30 1+0x30}
      - {series: 'netd_node_finding{job="netd", peer="n2", finding="hung"}', values: 0+0x30 1+0x30}
      - {series: 'netd_raft_voters{job="netd"}', values: 3+0x30 3+0x30}
      - {series: 'netd_raft_reachable_voters{job="netd"}', values: 3+0x30 2+0x30}
      - {series: 'netd_manager_connected{job="netd"}', values: 1+0x30 0+0x30}
      - {series: 'netd_intent_revision{job="netd"}', values: 7+0x30 8+0x30}
      - {series: 'netd_reconcile_revision{job="netd"}', values: 7+0x30 7+0x30}
      - {series: 'netd_problems{job="netd"}', values: 0+0x30 1+0x30}
      - {series: 'netd_certificate_issue_timestamp_seconds{job="netd"}', values: 0+0x30 0+0x30}
      - {series: 'netd_certificate_expiry_timestamp_seconds{job="netd"}', values: 3600+0x30 3600+0x30}
      - {series: 'netd_https_order_failed{job="netd", name="a.test"}', values: 0+0x30 1+0x30}
      - {series: 'netd_https_issue_timestamp_seconds{job="netd", name="a.test"}', values: 0+0x30 0+0x30}
      - {series: 'netd_https_expiry_timestamp_seconds{job="netd", name="a.test"}', values: 3600+0x30 3600+0x30}
      - {series: 'netd_https_requests_total{job="netd", route="a.test", status="2xx"}', values: 0+600x30 18600+600x30}
      - {series: 'netd_https_requests_total{job="netd", route="a.test", status="5xx"}', values: 0+6x30 186+60x30}
      - {series: 'netd_vip_backends{job="netd", service="web", state="ready"}', values: 2+0x30 0+0x30}
      - {series: 'netd_service_tasks{job="netd", service="web", state="ready"}', values: 2+0x30 0+0x30}
      - {series: 'netd_service_tasks{job="netd", service="web", state="desired"}', values: 2+0x30 2+0x30}
      - {series: 'netd_drops_total{job="netd", reason="no_backend"}', values: 0+0x30 0+600x30}
      - {series: 'netd_dns_requests_total{job="netd", rcode="NOERROR"}', values: 0+600x30 18600+600x30}
      - {series: 'netd_dns_requests_total{job="netd", rcode="SERVFAIL"}', values: 0+1x30 31+60x30}
      - {series: 'netd_raft_is_leader{job="another"}', values: 1+0x30 0+0x30}
    promql_expr_test:
      - {eval_time: 30m, expr: ALERTS, exp_samples: []}
      - eval_time: 60m
        expr: count(count by (alertname) (ALERTS{alertstate="firing"}))
        exp_samples: [{labels: "{}", value: 17}]
