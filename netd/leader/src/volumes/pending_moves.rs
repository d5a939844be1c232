//! Holds the moves whose targets are still fetching images.
//!
//! Entering the log stops a move's tasks, so a *pending* move exists only in the leader's memory. If the leader
//! changes, the move is forgotten, and its tasks run on undisturbed.

use std::{collections::BTreeMap, sync::Arc};

use model::{ApiError, register::VolumeMove};
use netd_lifecycle::{ClusterMember, MemberLocal};
use tokio::time::Instant;

use super::{
    leader::Leader,
    move_plan::Source,
    polling::Job,
    target_check::{Preparation, REQUEST_WAIT},
};
use crate::leading::SharedState;

/// By the volume that the client has named. A failed move stays until it is repeated or cancelled.
static PENDING: MemberLocal<SharedState<BTreeMap<String, PendingMove>>> = MemberLocal::new();

struct PendingMove {
    entry: VolumeMove,
    /// The Raft term in which this node accepted the move.
    term: u64,
    /// Locked while the move enters the log, so that a cancellation comes wholly before or after that.
    commit_lock: Arc<tokio::sync::Mutex<()>>,
    _job: Job,
}

/// Lists the pending moves with their names, including those that have failed.
pub fn list(member: &ClusterMember) -> Vec<(String, VolumeMove)> {
    let term = member.manager_now().map(|manager| manager.store.status().term);
    let shared = PENDING.get(member);
    let mut moves = shared.lock();
    moves.retain(|_, pending| Some(pending.term) == term);
    moves
        .iter()
        .map(|(name, pending)| (name.clone(), pending.entry.clone()))
        .collect()
}

/// Returns the pending move that includes `volume`, with its name.
pub fn find(member: &ClusterMember, volume: &str) -> Option<(String, VolumeMove)> {
    list(member)
        .into_iter()
        .find(|(_, entry)| entry.volumes.contains(volume))
}

/// Ends the pending move that includes `volume`, and returns it. Returns `None` if it has entered the log meanwhile.
pub async fn cancel(member: &ClusterMember, volume: &str) -> Option<VolumeMove> {
    let (name, _) = find(member, volume)?;
    let shared = PENDING.get(member);
    let commit_lock = shared.lock().get(&name)?.commit_lock.clone();
    let _guard = commit_lock.lock().await;
    shared.lock().remove(&name).map(|pending| pending.entry)
}

/// Finishes the `preparation` in the background, and then begins the move.
pub fn start(leader: Leader, name: String, entry: VolumeMove, ignore_binds: bool, preparation: Preparation) {
    let term = leader.manager.store.status().term;
    let commit_lock = Arc::new(tokio::sync::Mutex::new(()));
    let shared = PENDING.get(&leader.member);

    // The job must not look for its entry before that is inserted.
    let mut moves = shared.lock();
    let job = Job::start({
        let name = name.clone();
        let entry = entry.clone();
        let commit_lock = commit_lock.clone();
        async move {
            let checked = finish_checks(&leader, &name, &entry, ignore_binds, preparation).await;
            let _guard = commit_lock.lock().await;
            let result = match checked {
                Ok(source) => leader.record(source.begin_command(entry.to)).await.map(drop),
                Err(e) => Err(e),
            };
            record_outcome(&leader.member, &name, result);
            Ok(())
        }
    });
    moves.insert(
        name,
        PendingMove {
            entry,
            term,
            commit_lock,
            _job: job,
        },
    );
}

/// Awaits the `preparation`, and checks the move again: the images have taken room, and services may have changed.
async fn finish_checks<'a>(
    leader: &'a Leader,
    name: &'a str,
    entry: &VolumeMove,
    ignore_binds: bool,
    preparation: Preparation,
) -> Result<Source<'a>, ApiError> {
    preparation.await?;

    let source = Source::examine(leader, name, entry.from, ignore_binds).await?;
    let planned = source.plan_move_to(entry.to, Instant::now() + REQUEST_WAIT).await?;
    if let Some(preparation) = planned.preparation {
        preparation.await?;
    }
    Ok(source)
}

fn record_outcome(member: &ClusterMember, name: &str, result: Result<(), ApiError>) {
    let shared = PENDING.get(member);
    let mut moves = shared.lock();
    match (result, moves.get_mut(name)) {
        (Err(e), Some(pending)) => pending.entry.failure = Some(e.message),
        _ => drop(moves.remove(name)),
    }
}
