//! Copies one watch of netd into the mirror.
//!
//! netd answers a new watch with all that it knows, then `synced`. So a follower catches up on request by reopening its
//! watch at the last position, which costs only the changes.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use model::{
    ApiError, Code, Map,
    api::{LineKind, NodeView, WatchLine},
};
use netd_client::{Client, WatchEvent};
use netd_support::sync::watch;
use netd_util::IgnorePoison;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, Kind};

/// Pause after a watch has failed, unless a request needs it sooner.
const RETRY_DELAY: Duration = Duration::from_millis(500);

type Observer = dyn Fn(&Cluster, &Cluster) + Send + Sync;
/// Selects the map of a [`Cluster`] that a follower fills.
type Field<T> = fn(&mut Cluster) -> &mut Map<String, T>;

/// The state that the mirror and its followers share.
pub(super) struct Shared {
    pub(super) netd: Client,
    pub(super) cluster: watch::Sender<Arc<Cluster>>,
    /// Held during a change of `cluster`, so that the observer sees the changes in their order.
    pub(super) changing: Mutex<()>,
    pub(super) syncs: [Syncs; Kind::COUNT],
    pub(super) observer: Box<Observer>,
}

impl Shared {
    /// Publishes a new version of the cluster, after showing it to the observer.
    fn change(&self, edit: impl FnOnce(&mut Cluster)) {
        // The observer writes to a channel of its own, so it cannot run within an update of this one.
        netd_support::sync::without_reentry("the mirror", || {
            let _changing = self.changing.lock().ignore_poison();
            let before = self.cluster.borrow();
            let mut after = Cluster::clone(&before);
            edit(&mut after);
            after.update_indices(&before);

            (self.observer)(&before, &after);
            self.cluster.send_replace(Arc::new(after));
        });
    }

    /// Waits until [`Cluster::follows`] has the value `follows` for this kind.
    async fn until_follows(&self, kind: Kind, follows: bool) {
        let _ = self
            .cluster
            .subscribe()
            .wait_for(|cluster| cluster.follows(kind) == follows)
            .await;
    }
}

/// The requests to catch up with one watch.
///
/// Each request draws a rising number, its *ticket*. The follower notes the newest ticket before it opens its watch,
/// so one reopened watch serves all the requests that came before it.
#[derive(Default)]
pub(super) struct Syncs {
    requested: watch::Sender<u64>,
    served: watch::Sender<u64>,
    /// The newest request that its caller gave up on.
    abandoned: watch::Sender<u64>,
}

impl Syncs {
    /// Asks the follower to catch up, and waits for that for at most `limit`.
    pub(super) async fn request(&self, limit: Duration) {
        self.requested.send_modify(|count| *count += 1);
        let ticket = *self.requested.borrow();
        let mut served = self.served.subscribe();
        if timeout(limit, served.wait_for(|served| *served >= ticket))
            .await
            .is_err()
        {
            self.abandoned.send_modify(|newest| *newest = ticket.max(*newest));
        }
    }

    /// Whether a request has timed out and is still not served.
    pub(super) fn is_behind(&self) -> bool {
        *self.served.borrow() < *self.abandoned.borrow()
    }

    /// Marks the requests up to `ticket` as served, and waits for a newer one.
    async fn serve_and_await_next(&self, ticket: u64) {
        self.served.send_replace(ticket);
        let _ = self.requested.subscribe().wait_for(|count| *count > ticket).await;
    }
}

/// The task that follows the watch of one kind.
pub(super) struct Follower<T> {
    shared: Arc<Shared>,
    kind: Kind,
    field: Field<T>,
    objects: Map<String, T>,
    /// Where to resume the watch. `None` until a snapshot is complete.
    position: Option<String>,
}

impl<T: Clone + DeserializeOwned + Send + Sync + 'static> Follower<T> {
    pub(super) fn start(shared: &Arc<Shared>, kind: Kind, field: Field<T>) {
        let follower = Follower {
            shared: shared.clone(),
            kind,
            field,
            objects: Map::new(),
            position: None,
        };
        netd_support::sync::spawn(follower.run());
    }

    async fn run(mut self) {
        let shared = self.shared.clone();
        let kind = self.kind;
        let syncs = &shared.syncs[kind as usize];
        loop {
            let ticket = *syncs.requested.borrow();
            tokio::select! {
                biased;
                () = shared.until_follows(kind, false) => self.idle(syncs, ticket).await,
                result = self.follow(syncs, ticket) => if let Err(error) = result {
                    self.handle_failure(error, syncs, ticket).await;
                }
            }
        }
    }

    /// Suspends the follower until its kind is needed again, or a new request arrives.
    async fn idle(&mut self, syncs: &Syncs, ticket: u64) {
        self.suspend();
        tokio::select! {
            () = syncs.serve_and_await_next(ticket) => {}
            () = self.shared.until_follows(self.kind, true) => {}
        }
    }

    /// Handles the end of a watch, and returns when it should be opened again.
    async fn handle_failure(&mut self, error: ApiError, syncs: &Syncs, ticket: u64) {
        // A lost position, or a stream that ends with the membership, says nothing about netd's present state.
        // Retry at once from the start, and report only the failure of that attempt.
        if self.position.take().is_some() {
            return;
        }

        self.fail(error);
        tokio::select! {
            () = syncs.serve_and_await_next(ticket) => {}
            () = sleep(RETRY_DELAY) => {}
        }
    }

    /// Opens the watch and applies its lines. Returns `Ok` when a request newer than `ticket` needs it reopened.
    async fn follow(&mut self, syncs: &Syncs, ticket: u64) -> Result<(), ApiError> {
        let path = format!("/v1/watch/{}", self.kind.name());
        let mut watch = self.shared.netd.watch(&path, WatchLine::<T>::resume);
        if let Some(position) = &self.position {
            watch = watch.resume_from(position);
        }

        let mut synced = false;
        loop {
            let event = tokio::select! {
                biased;
                () = syncs.serve_and_await_next(ticket), if synced => return Ok(()),
                event = watch.next() => event,
            };
            match event {
                WatchEvent::Up if self.kind == Kind::Nodes && self.position.is_none() => {
                    self.identify_own_node().await?
                }
                WatchEvent::Up => {}
                WatchEvent::Down(error) => return Err(error),
                WatchEvent::Item(line) => {
                    synced |= line.kind == LineKind::Synced;
                    self.apply(line);
                }
            }
        }
    }

    async fn identify_own_node(&self) -> Result<(), ApiError> {
        let nodes: Vec<NodeView> = self.shared.netd.get("/v1/nodes").await?;
        let me = nodes.iter().find(|node| node.me).ok_or_else(|| {
            ApiError::new(
                Code::Unavailable,
                "the cluster does not list this node",
                "netctl status",
            )
        })?;
        self.shared.change(|cluster| cluster.me = Some(me.id));
        Ok(())
    }

    fn apply(&mut self, line: WatchLine<T>) {
        match (line.kind, line.key, line.object) {
            (LineKind::Reset, ..) => self.objects.clear(),
            (LineKind::Put, Some(key), Some(object)) => drop(self.objects.insert(key, object)),
            (LineKind::Remove, Some(key), _) => drop(self.objects.remove(&key)),
            (LineKind::Synced, ..) if self.position != line.position => {}
            _ => return,
        }

        // Without a position the snapshot is incomplete, and must not be published.
        self.position = line.position;
        if self.position.is_some() {
            self.publish();
        }
    }

    fn publish(&self) {
        self.shared.change(|cluster| {
            *(self.field)(cluster) = self.objects.clone();
            cluster.loaded.insert(self.kind);
            cluster.failures.remove(&self.kind);
        });
    }

    /// Logs and publishes a failure, unless it repeats the last one.
    fn fail(&self, error: ApiError) {
        let cluster = self.shared.cluster.borrow().clone();
        if cluster
            .failures
            .get(&self.kind)
            .is_none_or(|last| last.message != error.message)
        {
            tracing::info!("cannot watch netd's {}: {error}", self.kind.name());
            self.shared.change(|cluster| cluster.fail(self.kind, error));
        }
    }

    /// Stops following. The mirror keeps the objects while netd is down, but not after the node has left or was
    /// demoted.
    fn suspend(&mut self) {
        self.position = None;
        self.objects.clear();
        self.shared.change(|cluster| match cluster.failures.get(&Kind::Nodes) {
            Some(error) if error.code != Code::NoCluster => cluster.fail(self.kind, error.clone()),
            _ => {
                (self.field)(cluster).clear();
                cluster.loaded.remove(&self.kind);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_watch_is_behind_from_a_timeout_until_it_catches_up() {
        let syncs = Syncs::default();
        assert!(!syncs.is_behind());
        syncs.request(Duration::ZERO).await;
        assert!(syncs.is_behind());
        syncs.served.send_replace(1);
        assert!(!syncs.is_behind());
    }
}
