//! Declares every metric family. A scrape can write only these, and docs/reference/metrics.md is generated from them.

/// The metrics that share a name. Only this module can create one.
pub(super) struct Family {
    name: &'static str,
    /// The Prometheus type: `gauge`, `counter` or `histogram`.
    kind: &'static str,
    labels: &'static [&'static str],
    help: &'static str,
}

impl Family {
    pub(super) fn name(&self) -> &'static str {
        self.name
    }

    /// Formats the comment lines that precede the family's samples in a scrape.
    pub(super) fn header(&self) -> String {
        let Family { name, kind, help, .. } = self;
        format!("# HELP {name} {}\n# TYPE {name} {kind}\n", help.trim())
    }

    /// Returns whether a sample may have this label. The buckets of a histogram also have their bound, `le`.
    pub(super) fn has_label(&self, label: &str) -> bool {
        self.labels.contains(&label) || (self.kind == "histogram" && label == "le")
    }
}

/// Declares each family as `CONSTANT = TYPE "NAME" [LABELS];`. Its doc comment becomes its HELP text.
macro_rules! families {
    ($($(#[doc = $help:literal])+ $constant:ident = $kind:ident $name:literal [$($label:ident),*];)+) => {
        $(pub(super) static $constant: Family = Family {
            name: $name,
            kind: stringify!($kind),
            labels: &[$(stringify!($label)),*],
            help: concat!($($help),+),
        };)+

        #[cfg(test)]
        static ALL: &[&Family] = &[$(&$constant),+];
    };
}

families! {
    /// Always 1. The label has the release of netd.
    BUILD_INFO = gauge "netd_build_info" [version];
    /// 1 if this node is in a cluster and unlocked, else 0.
    CLUSTER_JOINED = gauge "netd_cluster_joined" [];
    /// The number of this node's errors that `netctl status` lists. Warnings do not count.
    PROBLEMS = gauge "netd_problems" [];
    /// Always 1. The labels have the name and the data path of this node.
    NODE_INFO = gauge "netd_node_info" [node, datapath];
    /// The nodes of the cluster as this node sees them, by state: `ready`, `daemon_down`, `down` or `unknown`.
    MEMBERS = gauge "netd_members" [state];
    /// 1 for each finding that this node has about a peer whose host still answers, or `suspected` before the first.
    NODE_FINDING = gauge "netd_node_finding" [peer, peer_id, finding];
    /// 1 if this node holds the floating address, else 0.
    ADDRESS_HELD = gauge "netd_address_held" [address];
    /// The nodes that hold the floating address (`holding`) or could take it (`standby`), as this node sees them.
    ADDRESS_NODES = gauge "netd_address_nodes" [address, state];
    /// 1 while this node has a stream to a manager, else 0.
    MANAGER_CONNECTED = gauge "netd_manager_connected" [];
    /// The time from which this node's certificate is valid.
    CERTIFICATE_ISSUE_TIMESTAMP_SECONDS = gauge "netd_certificate_issue_timestamp_seconds" [];
    /// The time at which this node's certificate expires.
    CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS = gauge "netd_certificate_expiry_timestamp_seconds" [];
    /// The time from which a public name's certificate is valid. Only managers report it.
    HTTPS_ISSUE_TIMESTAMP_SECONDS = gauge "netd_https_issue_timestamp_seconds" [name, service];
    /// The time at which a public name's certificate expires. Only managers report it.
    HTTPS_EXPIRY_TIMESTAMP_SECONDS = gauge "netd_https_expiry_timestamp_seconds" [name, service];
    /// 1 if the last order of a certificate for the name has failed, else 0. Only managers report it.
    HTTPS_ORDER_FAILED = gauge "netd_https_order_failed" [name, service];
    /// The requests for a route that this node's proxy has answered, by status class from `1xx` to `5xx`.
    HTTPS_REQUESTS_TOTAL = counter "netd_https_requests_total" [route, service, status];
    /// The time from the start of a request to the end of its response, without WebSockets. The buckets reach from 1 ms
    /// to 30 s.
    HTTPS_REQUEST_DURATION_SECONDS = histogram "netd_https_request_duration_seconds" [route, service];
    /// The requests that matched no route of this node's proxy: unknown names and paths, and redirects from HTTP to
    /// HTTPS.
    HTTPS_UNROUTED_REQUESTS_TOTAL = counter "netd_https_unrouted_requests_total" [];
    /// 1 if this node leads the managers, else 0.
    RAFT_IS_LEADER = gauge "netd_raft_is_leader" [];
    /// Raft's term, which each election raises. Only managers report it.
    RAFT_TERM = gauge "netd_raft_term" [];
    /// The number of managers that vote. Only managers report it.
    RAFT_VOTERS = gauge "netd_raft_voters" [];
    /// The number of voters that this manager reaches.
    RAFT_REACHABLE_VOTERS = gauge "netd_raft_reachable_voters" [];
    /// The newest revision that this node knows.
    INTENT_REVISION = gauge "netd_intent_revision" [];
    /// The newest revision that this node's kernel holds.
    RECONCILE_REVISION = gauge "netd_reconcile_revision" [];
    /// The time from the arrival of a revision until this node's kernel holds it.
    CONVERGENCE_SECONDS = histogram "netd_convergence_seconds" [];
    /// The passes in which netd has compared the kernel with the wanted state.
    RECONCILE_PASSES_TOTAL = counter "netd_reconcile_passes_total" [];
    /// The writes of netd to the kernel.
    RECONCILE_WRITES_TOTAL = counter "netd_reconcile_writes_total" [];
    /// The `used` and `free` addresses of a network, among those that netd may choose from.
    NETWORK_ADDRESSES = gauge "netd_network_addresses" [network, state];
    /// 1 if this node has only the encrypted tunnel, else 0.
    ENCRYPTION_ON = gauge "netd_encryption_on" [];
    /// 1 if the peer answers through WireGuard, else 0.
    ENCRYPTION_PEER_UP = gauge "netd_encryption_peer_up" [peer, peer_id];
    /// The time since the last WireGuard handshake with the peer.
    ENCRYPTION_HANDSHAKE_AGE_SECONDS = gauge "netd_encryption_handshake_age_seconds" [peer, peer_id];
    /// The endpoints of a service as this node sees them, by state: `ready`, `starting`, `draining` or `down`. A task
    /// has one on each network. Unhealthy ones count as `starting`.
    VIP_BACKENDS = gauge "netd_vip_backends" [service, state];
    /// The `desired` and `ready` tasks of a service. Jobs are not reported.
    SERVICE_TASKS = gauge "netd_service_tasks" [service, state];
    /// The connections and UDP flows that this node has balanced.
    SERVICE_CONNECTIONS_TOTAL = counter "netd_service_connections_total" [service];
    /// The bytes that this node has balanced from clients (`in`) and to them (`out`).
    SERVICE_BYTES_TOTAL = counter "netd_service_bytes_total" [service, direction];
    /// The SYNs that clients have repeated, and the TCP segments that this node's backends have sent again.
    SERVICE_RETRANSMISSIONS_TOTAL = counter "netd_service_retransmissions_total" [service];
    /// All bytes that this node's backends have received (`in`) and sent (`out`), including direct traffic and their
    /// own requests.
    TASK_BYTES_TOTAL = counter "netd_task_bytes_total" [service, direction];
    /// The packets that policy has denied, for the 200 busiest combinations of source, destination and port.
    POLICY_DENIED_TOTAL = counter "netd_policy_denied_total" [from, to, port, reason];
    /// The dropped or refused packets. A series appears with its first drop, and has `service` only if that is known.
    DROPS_TOTAL = counter "netd_drops_total" [reason, service];
    /// 1 if this scrape could read the traffic counters. If it is 0, netd's log says why.
    TRAFFIC_READABLE = gauge "netd_traffic_readable" [];
    /// The queries of this node's tasks that have been answered, by response code.
    DNS_REQUESTS_TOTAL = counter "netd_dns_requests_total" [rcode];
    /// The queries for names outside the cluster that no resolver has answered.
    DNS_UPSTREAM_FAILURES_TOTAL = counter "netd_dns_upstream_failures_total" [];
}

#[cfg(test)]
mod tests {
    use manual_blocks::{Table, code};

    #[test]
    fn generated_reference_is_current() {
        let mut table = Table::new(["metric", "type", "labels", "meaning"]);
        for family in super::ALL {
            table.add_row([&code([family.name]), family.kind, &code(family.labels), family.help]);
        }
        manual_blocks::check("metrics.md", "metrics", &table.to_string());
    }
}
