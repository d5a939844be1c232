//! Runs a controller for as long as this node is the Raft leader.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use model::{Intent, NodeId, format, intent::Role};
use netd_lifecycle::{ClusterMember, Daemon};
use netd_manager::{Leader, Manager};
use netd_util::IgnorePoison;
use tokio::time::sleep;

/// The pause while a manager starts or stops, and before work that has ended begins again.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Starts `work` each time this node becomes the leader, and cancels it when the node loses the lead.
///
/// `work` starts only after this manager has applied all changes of earlier leaders, and never on hold. If it returns
/// while the node still leads, it is started again. This function runs until it is dropped.
pub(crate) async fn while_leading<F: Future<Output = ()>>(
    daemon: &Daemon,
    work: impl Fn(Arc<ClusterMember>, Arc<Manager>) -> F,
) {
    daemon.while_member(|member| follow_elections(member, &work)).await;
}

async fn follow_elections<F: Future<Output = ()>>(
    member: Arc<ClusterMember>,
    work: impl Fn(Arc<ClusterMember>, Arc<Manager>) -> F,
) {
    let mut intents = member.intent_changes();
    let may_work = |intent: &Arc<Intent>| is_manager(intent, member.me) && !format::is_held(intent);
    while intents.wait_for(may_work).await.is_ok() {
        let Some(manager) = member.manager_now() else {
            sleep(RESTART_DELAY).await;
            continue;
        };

        let mut leader_changes = manager.leader();
        let leader = leader_changes.borrow_and_update().clone();
        let term = async {
            match leader {
                Leader::Other { .. } => std::future::pending().await,
                Leader::Me if manager.settle_term().await.is_ok() => {
                    Box::pin(work(member.clone(), manager.clone())).await
                }
                // A manager that has stopped never reports a leader again, so poll instead of waiting for one.
                Leader::Me | Leader::Nobody => {}
            }
            sleep(RESTART_DELAY).await;
        };
        tokio::select! {
            () = term => {}
            _ = leader_changes.changed() => {}
        }
    }
}

fn is_manager(intent: &Intent, node: NodeId) -> bool {
    intent.nodes.get(&node).is_some_and(|node| node.role == Role::Manager)
}

/// State that a controller shares with its background tasks and with the API's handlers.
#[derive(Default)]
pub(crate) struct SharedState<T>(Mutex<T>);

impl<T> SharedState<T> {
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().ignore_poison()
    }
}
