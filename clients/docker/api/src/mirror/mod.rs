//! Keeps the cluster's objects in memory, so that the frequent reads of Docker's clients cost netd nothing.
//!
//! One `follower` for each [`Kind`] copies a watch of netd into the mirror, and handlers read immutable [`Cluster`]
//! snapshots. The mirror may lag behind, so a handler calls [`Mirror::sync`] after each write.

mod cluster;
mod follower;

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use netd_client::Client;
use netd_support::sync::watch;
use netd_swarm::{Error, Result};

pub(crate) use cluster::{Cluster, Kind};
use follower::{Follower, Shared};

/// Longest wait for netd's watches.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// The kinds that clients change directly.
const WRITABLE_KINDS: [Kind; 5] = [
    Kind::Nodes,
    Kind::Services,
    Kind::Networks,
    Kind::Secrets,
    Kind::Configs,
];

#[derive(Clone)]
pub(crate) struct Mirror(Arc<Shared>);

impl Mirror {
    /// Starts the followers. `observer` is called with the versions before and after every change.
    pub(crate) fn start(netd: Client, observer: impl Fn(&Cluster, &Cluster) + Send + Sync + 'static) -> Mirror {
        let shared = Arc::new(Shared {
            netd,
            cluster: watch::Sender::default(),
            changing: Default::default(),
            syncs: Default::default(),
            observer: Box::new(observer),
        });

        Follower::start(&shared, Kind::Nodes, |cluster| &mut cluster.nodes);
        Follower::start(&shared, Kind::Services, |cluster| &mut cluster.services);
        Follower::start(&shared, Kind::Networks, |cluster| &mut cluster.networks);
        Follower::start(&shared, Kind::Endpoints, |cluster| &mut cluster.endpoints);
        Follower::start(&shared, Kind::Tasks, |cluster| &mut cluster.tasks);
        Follower::start(&shared, Kind::Jobs, |cluster| &mut cluster.jobs);
        Follower::start(&shared, Kind::Secrets, |cluster| &mut cluster.secrets);
        Follower::start(&shared, Kind::Configs, |cluster| &mut cluster.configs);
        Mirror(shared)
    }

    /// Returns the newest snapshot. It is empty outside a cluster, and keeps the last known objects while netd is down.
    pub(crate) fn last(&self) -> Arc<Cluster> {
        self.0.cluster.borrow().clone()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Arc<Cluster>> {
        self.0.cluster.subscribe()
    }

    /// Returns an up-to-date snapshot, or fails if this node is in no cluster or netd is down.
    ///
    /// It asks netd again before it fails, since the node may just have joined.
    pub(crate) async fn member(&self) -> Result<Arc<Cluster>> {
        let mut cluster = self.last();
        if !cluster.is_member() {
            // The other watches open only while that of the nodes works.
            let with_nodes = self.sync(&[Kind::Nodes]).await;
            if with_nodes.is_current(Kind::Nodes) {
                cluster = self.sync(&Kind::ON_MEMBERS).await;
            }
        }

        if cluster.is_member() {
            Ok(cluster)
        } else {
            Err(self.last().failure().into())
        }
    }

    /// Like [`Self::member`], but fails on a worker, and includes the kinds that only managers follow.
    ///
    /// Without a leader, the tasks are the last known ones.
    pub(crate) async fn manager(&self) -> Result<Arc<Cluster>> {
        let mut cluster = self.member().await?;
        // The node may just have been promoted, so catch up before refusing.
        if !cluster.is_manager() && !self.sync(&[Kind::Nodes]).await.is_manager() {
            return Err(Error::worker());
        }

        // After a `sync` has timed out, the mirror may lack a write. A client must not read the state from before it.
        if self.is_behind(&WRITABLE_KINDS) {
            return Err(Error::new(
                503,
                "netd has not sent the latest changes; try: netctl status",
            ));
        }

        if !has_manager_kinds(&cluster) {
            cluster = self.sync(&Kind::ON_MANAGERS).await;
        }
        if has_manager_kinds(&cluster) {
            Ok(cluster)
        } else {
            Err(cluster.failure().into())
        }
    }

    /// Whether the tasks may be outdated, because their watch is down or behind, or there is no leader.
    pub(crate) fn has_stale_tasks(&self) -> bool {
        let cluster = self.last();
        let is_watch_down = cluster.has(Kind::Tasks) && !cluster.is_current(Kind::Tasks);
        is_watch_down || self.is_behind(&[Kind::Tasks]) || !cluster.managers().any(|node| node.leader)
    }

    fn is_behind(&self, kinds: &[Kind]) -> bool {
        kinds.iter().any(|kind| self.0.syncs[*kind as usize].is_behind())
    }

    /// Waits until the mirror has all that netd knows now of these kinds, or their watches have failed.
    pub(crate) async fn sync(&self, kinds: &[Kind]) -> Arc<Cluster> {
        let waits: Vec<_> = kinds
            .iter()
            .map(|kind| self.0.syncs[*kind as usize].request(SYNC_TIMEOUT))
            .collect();
        join_all(waits).await;
        if self.is_behind(kinds) {
            tracing::warn!("netd's watches of {kinds:?} are behind; try: netctl status");
        }
        self.last()
    }
}

fn has_manager_kinds(cluster: &Cluster) -> bool {
    Kind::ON_MANAGERS.iter().all(|kind| cluster.has(*kind))
}
