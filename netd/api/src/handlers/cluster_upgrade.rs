//! `/v1/cluster/upgrade`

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

pub(crate) async fn inspect(State(d): State<ApiState>) -> Result<Answer<UpgradeView>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(upgrade::view(&c.intent(), &c.facts(), c.me)))
}

pub(crate) async fn finish(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let c = d.cluster()?;
    let prepare = async {
        let intent = c.intent();
        let older_sharers = c.tasks().older_sharers(&intent);
        let command = upgrade::finish(&intent, &c.facts(), c.me, older_sharers)?;
        if format::of(&intent) < CURRENT {
            ask_each_node(&d, &caller, &intent).await?;
        }
        Ok(command)
    };
    let Changed { revision, applied, .. } = commit(&c, &Condition::None, prepare).await?;
    let message = match applied {
        Applied::Unchanged => format!("the cluster has the format of {CURRENT} already"),
        _ => format!("the upgrade to {CURRENT} is finished; older releases can no longer run in this cluster"),
    };
    Ok(Answer(ChangeAnswer { revision, message }))
}

/// Gossip takes seconds to miss a node that has stopped, perhaps for a downgrade. This step cannot be undone.
async fn ask_each_node(d: &ApiState, caller: &Caller, intent: &Intent) -> Result<(), ApiError> {
    let nodes = intent.nodes.keys().copied().collect();
    let answers = NodeCall::get(d, caller, PATH).on_each::<UpgradeView>(nodes).await;
    let obstacles = intent.nodes.iter().filter_map(|(id, node)| match answers.get(id)? {
        Ok(view) if Release::read(&view.release) >= Some(CURRENT) => None,
        Ok(view) => Some(format!("{} runs {}", node.hostname, view.release)),
        Err(e) => Some(format!("{} does not answer ({})", node.hostname, e.message)),
    });
    upgrade::refuse_obstacles(obstacles.collect())
}
