//! Finds the networks whose virtual addresses no client on this node can reach, so that their backends stay out of
//! the kernel.
//!
//! Only a network's endpoints and the HTTPS proxy reach its VIPs. So in a large cluster, a node balances only the
//! services that publish a port or have a route, and those on the networks of its own endpoints. A network's first
//! endpoint waits until its backends are in the kernel.
//!
//! Every node still keeps every row and name, because workers answer the API from them even without a manager, and
//! gossip compares whole tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use model::{Intent, Vni};

/// Up to this many nodes, every network counts as used: its backends cost little, and its first task need not wait.
const SMALL_CLUSTER: usize = 32;
/// A network stays this long after its last endpoint, so that short jobs do not load it again and again.
const LINGER: Duration = Duration::from_secs(3600);

/// Tracks when each network last had an endpoint on this node.
#[derive(Debug, Default)]
pub(crate) struct UnusedNetworks {
    last_used: BTreeMap<Vni, Instant>,
}

impl UnusedNetworks {
    /// Records the networks of this node's endpoints as `used`, and returns those whose backends can be left out.
    pub(crate) fn update(
        &mut self,
        intent: &Intent,
        used: impl IntoIterator<Item = Vni>,
        now: Instant,
    ) -> BTreeSet<Vni> {
        self.last_used.extend(used.into_iter().map(|vni| (vni, now)));
        self.last_used.retain(|_, at| now - *at < LINGER);

        if intent.nodes.len() <= SMALL_CLUSTER {
            return BTreeSet::new();
        }
        let all = intent.networks.values().map(|network| network.vni);
        all.filter(|vni| !self.last_used.contains_key(vni)).collect()
    }
}

#[cfg(test)]
mod tests {
    use model::NodeId;

    use super::*;

    #[test]
    fn a_network_of_a_large_cluster_is_unused_before_its_first_endpoint_and_long_after_its_last() {
        let (mut unused, mut intent, start) = (
            UnusedNetworks::default(),
            cluster::testing::example_intent(),
            Instant::now(),
        );
        assert!(unused.update(&intent, None, start).is_empty());
        let (node, vni) = (
            intent.nodes[&NodeId(1)].clone(),
            intent.networks.values().next().unwrap().vni,
        );
        intent.nodes.extend((1..=33).map(|id| (NodeId(id), node.clone())));
        for (minute, used, is_unused) in [
            (0, None, true),
            (1, Some(vni), false),
            (60, None, false),
            (61, None, true),
        ] {
            let found = unused.update(&intent, used, start + Duration::from_mins(minute));
            assert_eq!(found.contains(&vni), is_unused, "minute {minute}");
        }
    }
}
