//! The cluster's objects in memory, kept up to date by netd's watches.

mod cluster;
mod follower;

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use netd_client::Client;
use netd_swarm::{Error, Result};
use netd_sync::watch;

pub(crate) use cluster::{Cluster, Kind};
use follower::{Follower, Shared};

/// Longest wait for netd's watches.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct Mirror(Arc<Shared>);

impl Mirror {
    /// Calls `observer` with the versions before and after every change.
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

    /// Empty in no cluster. While netd is away, it has the last objects.
    pub(crate) fn last(&self) -> Arc<Cluster> {
        self.0.cluster.borrow().clone()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Arc<Cluster>> {
        self.0.cluster.subscribe()
    }

    /// Asks netd again before it fails, since the node may just have joined.
    pub(crate) async fn member(&self) -> Result<Arc<Cluster>> {
        let mut cluster = self.last();
        if !cluster.is_member() && self.sync(&[Kind::Nodes]).await.follows(Kind::Services) {
            cluster = self.sync(&Kind::ON_MEMBERS).await;
        }
        match cluster.is_member() {
            true => Ok(cluster),
            false => Err(self.last().failure().into()),
        }
    }

    /// Without a leader, the tasks are the last known ones.
    pub(crate) async fn manager(&self) -> Result<Arc<Cluster>> {
        let complete = |cluster: &Cluster| Kind::ON_MANAGERS.iter().all(|kind| cluster.has(*kind));
        let mut cluster = self.member().await?;
        if !cluster.is_manager() && !self.sync(&[Kind::Nodes]).await.is_manager() {
            return Err(Error::worker());
        }
        // A client must not read the state from before its own change.
        if self.is_behind(&[
            Kind::Nodes,
            Kind::Services,
            Kind::Networks,
            Kind::Secrets,
            Kind::Configs,
        ]) {
            return Err(Error::new(
                503,
                "netd has not sent the latest changes; try: netctl status",
            ));
        }
        if !complete(&cluster) {
            cluster = self.sync(&Kind::ON_MANAGERS).await;
        }
        match complete(&cluster) {
            true => Ok(cluster),
            false => Err(cluster.failure().into()),
        }
    }

    pub(crate) fn has_stale_tasks(&self) -> bool {
        let cluster = self.last();
        (cluster.has(Kind::Tasks) && !cluster.is_current(Kind::Tasks))
            || self.is_behind(&[Kind::Tasks])
            || !cluster.managers().any(|node| node.leader)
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
