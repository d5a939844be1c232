//! The metric `netd_policy_denied_total`: packets that network policy has denied on this node.
//!
//! The kernel counts them by *edge*, which is a combination of source, destination and ports.

use std::collections::BTreeMap;

use netd_lifecycle::ClusterMember;

use super::{catalog, exposition::Exposition};

/// The most edges that are exported, so that a port scan cannot flood Prometheus with series.
const MAX_EDGES: usize = 200;

/// Writes the denials of the busiest edges. Writes nothing if the counters cannot be read.
pub(super) async fn write(out: &mut Exposition, member: &ClusterMember) {
    let Ok(node) = crate::handlers::policy::views::read(member).await else {
        return;
    };

    let mut series = BTreeMap::<_, u64>::new();
    let denied_edges = node.edges.iter().filter(|edge| edge.denials().next().is_some());
    for edge in denied_edges.take(MAX_EDGES) {
        for (reason, packets) in edge.denials() {
            let labels = [
                ("from", &*edge.from),
                ("to", &edge.to),
                ("port", &edge.ports),
                ("reason", reason),
            ];
            *series.entry(labels).or_default() += packets;
        }
    }

    out.family(&catalog::POLICY_DENIED_TOTAL);
    for (labels, packets) in series {
        out.sample(&labels, packets);
    }
}
