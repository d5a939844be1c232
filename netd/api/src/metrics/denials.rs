//! What policy has denied on this node.

use std::collections::BTreeMap;

use netd_lifecycle::ClusterMember;

use super::exposition::Exposition;

/// A scan of ports must not flood Prometheus.
const MAX_EDGES: usize = 200;

pub(super) async fn write(out: &mut Exposition, c: &ClusterMember) {
    let Ok(node) = crate::handlers::policy::views::read(c).await else {
        return;
    };
    let mut series = BTreeMap::<_, u64>::new();
    for edge in node
        .edges
        .iter()
        .filter(|edge| edge.denials().next().is_some())
        .take(MAX_EDGES)
    {
        for (reason, packets) in edge.denials() {
            *series
                .entry([
                    ("from", &*edge.from),
                    ("to", &edge.to),
                    ("port", &edge.ports),
                    ("reason", reason),
                ])
                .or_default() += packets;
        }
    }
    out.counter("netd_policy_denied_total", "Packets that no rule allowed.");
    for (labels, packets) in series {
        out.sample(&labels, packets);
    }
}
