//! Handles the routes about the placement of a service's tasks on nodes: rebalancing it, and previewing a
//! change.

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use cluster::state::{Applied, Command, Proposal};
use model::{
    ApiError, Name, NodeId,
    api::{AwaitedNodes, NodePlacement, PlacementView, Preview, Rebalance, Rebalanced},
};
use netd_leader::{
    admission::{self, LeaderState},
    task_check,
    volumes::{early_entrances, stay_all},
};

use crate::{
    ApiState,
    forward::change::commit,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
        parameters::Query,
    },
    pipeline::condition::IfMatch,
};

/// Spreads a service's tasks anew, within the request's budget of moves.
pub(crate) async fn rebalance(
    State(daemon): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Body(req): Body<Rebalance>,
) -> Result<Answer<Rebalanced>, Fail> {
    let service: Name = parse_segment(path)?;
    let budget = cluster::moves::limit_rebalance(&daemon.cluster()?.intent(), &service, req.budget);
    let command = Command::Rebalance { service, budget };

    let changed = commit(&*daemon.cluster()?, &condition, async { Ok(command) }).await?;
    match (changed.revision, changed.applied) {
        (revision, Applied::Moved(moved)) => Ok(Answer(Rebalanced { revision, moved })),
        (_, other) => Err(Fail(ApiError::internal(
            "rebalancing",
            format!("the log answered {other:?}"),
        ))),
    }
}

#[derive(serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PreviewQuery {
    /// Whether to refuse a new port, route or alias that would lead to tasks with other files, as an update does.
    /// Default: false, since a deployment may end those tasks first.
    check_entrances: Option<bool>,
}

/// Computes the placement that a change would produce, on a copy of the state. Nothing is stored.
pub(crate) async fn preview(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Query(query): Query<PreviewQuery>,
    Body(req): Body<Preview>,
) -> Result<Answer<PlacementView>, Fail> {
    let name: Name = parse_segment(path)?;
    let manager = daemon.cluster()?.manager()?;
    let proposal = match req {
        Preview::Spec(mut spec) => {
            let intent = daemon.cluster()?.intent();
            stay_all::complete_policy(&mut spec, intent.services.get(&name).map(|current| &current.spec));
            let state = LeaderState::of_log(&manager);
            admission::preview(state, &name, &mut spec).await?;
            task_check::check_new_host_access(&state.intent(), &name, &spec)?;
            if query.check_entrances == Some(true) {
                early_entrances::check_change(&*daemon.cluster()?, &name, &spec)?;
            }
            Proposal::Spec(spec)
        }
        Preview::Replicas(replicas) => Proposal::Replicas(replicas),
        Preview::Rebalance(budget) => Proposal::Rebalance(budget),
    };

    let store = manager.store.clone();
    // Placing up to a million tasks must not block an async thread.
    let preview = netd_support::sync::spawn_blocking(move || {
        let state = store.with(cluster::state::State::clone);
        let intent = state.intent();
        (state.preview(&name, &proposal), intent)
    })
    .await;
    let (preview, intent) = preview.map_err(|e| Fail(ApiError::internal("a preview", e)))?;
    let preview = preview.map_err(|e| Fail(e.into()))?;

    let nodes: BTreeSet<NodeId> = preview.before.keys().chain(preview.after.keys()).copied().collect();
    let nodes = nodes.into_iter().map(|node| NodePlacement {
        node,
        hostname: intent
            .nodes
            .get(&node)
            .map(|node| node.hostname.clone())
            .unwrap_or_default(),
        before: preview.before.get(&node).cloned().unwrap_or_default(),
        after: preview.after.get(&node).cloned().unwrap_or_default(),
    });
    Ok(Answer(PlacementView {
        nodes: nodes.collect(),
        moved: preview.moves.iter().map(|moved| moved.slots.len()).sum(),
        problem: preview.problem,
    }))
}

/// Says which tasks of a service have no node only because nodes are down.
pub(crate) async fn awaited_nodes(
    State(daemon): State<ApiState>,
    path: Path<String>,
) -> Result<Answer<AwaitedNodes>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    if !member.intent().services.contains_key(&name) {
        return Err(super::services::unknown_service(&member, &name));
    }

    let store = member.manager()?.store.clone();
    let awaited = netd_support::sync::spawn_blocking(move || {
        let copy = store.with(|state| state.may_await_nodes(&name).then(|| state.clone()));
        copy.map(|state| state.awaited_nodes(&name)).unwrap_or_default()
    });
    Ok(Answer(awaited.await.map_err(|e| ApiError::internal("a preview", e))?))
}
