# Alert rules for Prometheus. They expect one job named "netd" that scrapes every node.
groups:
  - name: netd
    rules:
      - alert: NetdDown
        expr: up{job="netd"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "netd on {{ $labels.instance }} does not answer"
          description: "Try: systemctl status netd"

      - alert: NetdOutsideCluster
        expr: netd_cluster_joined == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is locked or in no cluster"
          description: "Try: netctl status"

      - alert: NetdNodeDown
        expr: max by (job) (netd_members{state="down"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Some nodes are down or cut off"
          description: "Try: netctl node ls"

      - alert: NetdNodeHalfAlive
        expr: max by (job, peer, finding) (netd_node_finding) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} answers, but does not serve: {{ $labels.finding }}"
          description: "Try: netctl node inspect {{ $labels.peer }}"

      - alert: NetdNoLeader
        expr: max by (job) (netd_raft_is_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The managers have no leader, so the cluster accepts no change"
          description: "Try: netctl cluster members"

      - alert: NetdManagerUnreachable
        expr: netd_raft_reachable_voters < netd_raft_voters and netd_raft_is_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader does not reach every manager"
          description: "Try: netctl cluster members"

      - alert: NetdNoManager
        expr: netd_manager_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches no manager"
          description: "Try: netctl status"

      - alert: NetdNotConverged
        expr: netd_reconcile_revision < netd_intent_revision offset 1m
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot apply a change to its kernel"
          description: "Try: netctl status"

      - alert: NetdProblems
        expr: netd_problems > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports problems"
          description: "Try: netctl status"

      - alert: NetdCertificateNotRenewed
        expr: (time() - netd_certificate_issue_timestamp_seconds)
          / (netd_certificate_expiry_timestamp_seconds - netd_certificate_issue_timestamp_seconds) > 0.85
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.instance }} is past its renewal"
          description: "Try: netctl status"

      - alert: NetdServiceDown
        expr: max by (job, service) (netd_vip_backends{state="ready"}) == 0
          and max by (job, service) (netd_service_tasks{state="desired"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} has no backend"
          description: "Try: netctl service ps {{ $labels.service }}"

      - alert: NetdServiceDegraded
        expr: max by (job, service) (netd_service_tasks{state="ready"})
          < max by (job, service) (netd_service_tasks{state="desired"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} lacks tasks"
          description: "Try: netctl service ps {{ $labels.service }}"

      - alert: NetdDrops
        expr: sum by (job, service, reason) (rate(netd_drops_total[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Packets are dropped ({{ $labels.reason }})"
          description: "Try: netctl flows --drops"

      - alert: NetdDnsFailures
        expr: rate(netd_dns_requests_total{rcode="SERVFAIL"}[5m])
          > ignoring (rcode) 0.05 * sum without (rcode) (rate(netd_dns_requests_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 5 % of DNS queries on {{ $labels.instance }} fail"
          description: "Try: netctl doctor"

      - alert: NetdHttpsOrderFailed
        expr: max by (name) (max_over_time(netd_https_order_failed[3m])) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The CA gives no certificate for {{ $labels.name }}"
          description: "Try: netctl https ls"

      # In the last sixth of its life, and for 14 days at most.
      - alert: NetdHttpsCertificateExpires
        expr: min by (name) (netd_https_expiry_timestamp_seconds - time()
          < clamp_max((netd_https_expiry_timestamp_seconds - netd_https_issue_timestamp_seconds) / 6, 14 * 86400))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.name }} expires in {{ $value | humanizeDuration }}"
          description: "Try: netctl https ls"

      # A route with less than one failure a minute does not count, so that a single error on a quiet site wakes nobody.
      - alert: NetdHttpsRouteFails
        expr: sum by (route) (rate(netd_https_requests_total{status="5xx"}[5m]))
          > clamp_min(0.05 * sum by (route) (rate(netd_https_requests_total[5m])), 1 / 60)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "More than 5 % of the requests for https://{{ $labels.route }} fail"
          description: "Try: netctl https logs --errors --tail 10 '{{ $labels.route }}'"
