//! Remembers the nodes that have left the cluster, so that `docker node rm` succeeds for them.
//!
//! netd forgets a node when it leaves. Swarm keeps it until `docker node rm`, so scripts run that command next.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard},
};

use model::api::NodeInfo;
use netd_swarm::node;
use netd_util::IgnorePoison;

use crate::mirror::{Cluster, Kind};

const MAX_REMEMBERED: usize = 1024;

/// The departed nodes, newest first, with at most one for each hostname.
#[derive(Clone, Default)]
pub(crate) struct DepartedNodes(Arc<Mutex<VecDeque<NodeInfo>>>);

impl DepartedNodes {
    /// Records the nodes that a change of the mirror has removed. Forgets all when this node leaves the cluster.
    pub(crate) fn record(&self, before: &Cluster, after: &Cluster) {
        let mut nodes = self.lock();
        if !after.has(Kind::Nodes) {
            nodes.clear();
            return;
        }

        for (_, old, new) in before.nodes.diff(&after.nodes) {
            if let (Some(departed), None) = (old, new) {
                nodes.retain(|earlier| earlier.hostname != departed.hostname);
                nodes.push_front(departed.clone());
                nodes.truncate(MAX_REMEMBERED);
            }
        }
    }

    /// Forgets the departed node that `reference` names. Returns whether there was one.
    pub(crate) fn forget(&self, reference: &str) -> bool {
        let mut nodes = self.lock();
        let Ok(id) = node::find(nodes.iter(), reference).map(|node| node.id) else {
            return false;
        };
        nodes.retain(|node| node.id != id);
        true
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<NodeInfo>> {
        self.0.lock().ignore_poison()
    }
}
