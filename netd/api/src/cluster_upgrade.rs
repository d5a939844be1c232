//! `/v1/cluster/upgrade`, and the refusals that a leader of the previous release cannot give.

use axum::{Extension, extract::State};
use cluster::{state::Applied, upgrade, view::node_row};
use model::{
    ApiError, Intent, Release,
    api::{ChangeAnswer, UpgradeView},
    fields::{FieldSet, ServiceFields},
    format::{self, CURRENT},
};
use netd_lifecycle::ClusterMember;
use netd_manager::{Changed, Condition};
use serde_json::Value;

use crate::{
    ApiState,
    answer::{Answer, Fail},
    caller::Caller,
    change::commit,
    node_call::NodeCall,
    repeatable::Repeatable,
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
        let command = upgrade::finish(&intent, &c.facts(), c.me)?;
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

/// An older leader would call a newer route or field unknown, and the user would not learn what to do.
pub(crate) fn check_for_older_leader(c: &ClusterMember, req: &Repeatable) -> Result<(), ApiError> {
    let intent = c.intent();
    if req.method.is_safe() || format::of(&intent) >= CURRENT {
        return Ok(());
    }
    let facts = c.facts();
    let leader = c
        .leader()
        .filter(|leader| *leader != c.me)
        .and_then(|leader| node_row(&facts, leader));
    if leader.is_none_or(|row| Release::read(&row.version) >= Some(CURRENT)) {
        return Ok(());
    }
    if req.path == PATH {
        upgrade::finish(&intent, &facts, c.me)?;
    }
    if req.path.starts_with("/v1/services/") {
        let body: Value = serde_json::from_slice(&req.body).unwrap_or_default();
        let spec = body.get("spec").unwrap_or(&body);
        for (key, _) in spec.as_object().into_iter().flatten() {
            if let Some(since) = ServiceFields::since(key) {
                upgrade::require(&intent, since, &format!("the field {key}"))?;
            }
        }
    }
    Ok(())
}
