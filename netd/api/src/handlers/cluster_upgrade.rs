//! Handles `/v1/cluster/upgrade`, the last step of a rolling upgrade.
//!
//! A cluster keeps the previous release's data format until an administrator finishes the upgrade. After that,
//! older releases can no longer run in it.

use axum::{Extension, extract::State};
use cluster::{state::Applied, upgrade};
use model::{
    ApiError, Intent, Release,
    api::{ChangeAnswer, UpgradeView},
    format::{self, CURRENT},
};
use netd_manager::{Changed, Condition};
use netd_peer::{Caller, NodeCall};

use crate::{
    ApiState,
    forward::change::commit,
    http::answer::{Answer, Fail},
};

const PATH: &str = "/v1/cluster/upgrade";

/// Shows this node's release, and the nodes that the upgrade still waits for.
pub(crate) async fn inspect(State(daemon): State<ApiState>) -> Result<Answer<UpgradeView>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(upgrade::view(&member.intent(), &member.facts(), member.me)))
}

/// Raises the cluster's format to that of this release, if every node runs it.
pub(crate) async fn finish(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let member = daemon.cluster()?;
    let prepare = async {
        let intent = member.intent();
        let older_sharers = member.tasks().older_sharers(&intent);
        let command = upgrade::finish(&intent, &member.facts(), member.me, older_sharers)?;
        if format::of(&intent) < CURRENT {
            verify_all_upgraded(&daemon, &caller, &intent).await?;
        }
        Ok(command)
    };
    let Changed { revision, applied, .. } = commit(&member, &Condition::None, prepare).await?;

    let message = match applied {
        Applied::Unchanged => format!("the cluster has the format of {CURRENT} already"),
        _ => format!("the upgrade to {CURRENT} is finished; older releases can no longer run in this cluster"),
    };
    Ok(Answer(ChangeAnswer { revision, message }))
}

/// Asks every node for its release, and fails if one is older or silent.
///
/// Gossip is not enough for a step that cannot be undone: it takes seconds to miss a node that has stopped,
/// perhaps for a downgrade.
async fn verify_all_upgraded(daemon: &ApiState, caller: &Caller, intent: &Intent) -> Result<(), ApiError> {
    let nodes = intent.nodes.keys().copied().collect();
    let answers = NodeCall::get(daemon, caller, PATH).on_each::<UpgradeView>(nodes).await;

    let obstacles = intent.nodes.iter().filter_map(|(id, node)| match answers.get(id)? {
        Ok(view) if Release::read(&view.release) >= Some(CURRENT) => None,
        Ok(view) => Some(format!("{} runs {}", node.hostname, view.release)),
        Err(e) => Some(format!("{} does not answer ({})", node.hostname, e.message)),
    });
    upgrade::refuse_obstacles(obstacles.collect())
}
