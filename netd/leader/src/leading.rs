//! Work that runs for as long as this node leads.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use model::intent::Role;
use netd_lifecycle::{ClusterMember, Daemon};
use netd_manager::{Leader, Manager};
use netd_util::IgnorePoison;
use tokio::time::sleep;

/// Pause while a manager starts or stops, and before work that has failed begins again.
const AGAIN: Duration = Duration::from_secs(1);

/// Starts `work` at each election of this node, on a log with all earlier changes. Drops it when the lead ends.
pub(crate) async fn while_leading<F: Future<Output = ()>>(
    d: &Arc<Daemon>,
    work: impl Fn(Arc<ClusterMember>, Arc<Manager>) -> F,
) {
    let mut membership = d.cluster_changes();
    membership.mark_changed();
    while membership.changed().await.is_ok() {
        let member = membership.borrow_and_update().clone();
        if let Some(c) = member {
            tokio::select! {
                () = follow(&c, &work) => {}
                _ = membership.changed() => membership.mark_changed(),
            }
        }
    }
}

async fn follow<F: Future<Output = ()>>(c: &Arc<ClusterMember>, work: impl Fn(Arc<ClusterMember>, Arc<Manager>) -> F) {
    let mut intents = c.intent_changes();
    let is_manager =
        |intent: &Arc<model::Intent>| intent.nodes.get(&c.me).is_some_and(|node| node.role == Role::Manager);
    while intents.wait_for(is_manager).await.is_ok() {
        let Some(m) = c.manager_now() else {
            sleep(AGAIN).await;
            continue;
        };
        let mut leader = m.leader();
        let now = leader.borrow_and_update().clone();
        let term = async {
            match now {
                Leader::Other { .. } => std::future::pending().await,
                Leader::Me if m.settle_term().await.is_ok() => Box::pin(work(c.clone(), m.clone())).await,
                // A manager that has stopped stays without a leader for ever.
                Leader::Me | Leader::Nobody => {}
            }
            sleep(AGAIN).await;
        };
        tokio::select! {
            () = term => {}
            _ = leader.changed() => {}
        }
    }
}

/// What such work tells the handlers. Each type has one for each membership.
#[derive(Default)]
pub(crate) struct Board<T>(Mutex<T>);

impl<T: Default + Send + 'static> Board<T> {
    pub(crate) fn of(c: &ClusterMember) -> Arc<Board<T>> {
        let mut state = c.api_state.lock().ignore_poison();
        state.get_or_insert_default::<Arc<Board<T>>>().clone()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().ignore_poison()
    }
}
