//! Nodes that have left the cluster. Swarm keeps such a node until `docker node rm`, so scripts run that next.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard},
};

use model::api::NodeInfo;
use netd_swarm::node;
use netd_util::IgnorePoison;

use crate::mirror::{Cluster, Kind};

const REMEMBERED: usize = 1024;

#[derive(Clone, Default)]
pub(crate) struct DepartedNodes(Arc<Mutex<VecDeque<NodeInfo>>>);

impl DepartedNodes {
    pub(crate) fn record(&self, before: &Cluster, after: &Cluster) {
        let mut nodes = self.lock();
        if !after.has(Kind::Nodes) {
            return nodes.clear();
        }
        for (_, old, new) in before.nodes.diff(&after.nodes) {
            if let (Some(gone), None) = (old, new) {
                nodes.retain(|earlier| earlier.hostname != gone.hostname);
                nodes.push_front(gone.clone());
                nodes.truncate(REMEMBERED);
            }
        }
    }

    /// Returns whether `term` named such a node.
    pub(crate) fn forget(&self, term: &str) -> bool {
        let mut nodes = self.lock();
        let found = node::find(nodes.iter(), term).map(|node| node.id);
        found.is_ok_and(|id| {
            nodes.retain(|node| node.id != id);
            true
        })
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<NodeInfo>> {
        self.0.lock().ignore_poison()
    }
}
