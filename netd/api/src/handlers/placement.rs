//! `/v1/services/NAME/rebalance` and `/preview`.

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use cluster::state::{Applied, Command, Proposal};
use model::{
    ApiError, Name, NodeId,
    api::{NodePlacement, PlacementView, Preview, Rebalance, Rebalanced},
};
use netd_leader::task_check;

use crate::{
    ApiState,
    forward::change::commit,
    http::{
        answer::{Answer, Fail, segment},
        body::Body,
    },
    pipeline::condition::IfMatch,
};

pub(crate) async fn rebalance(
    State(d): State<ApiState>,
    IfMatch(condition): IfMatch,
    path: Path<String>,
    Body(req): Body<Rebalance>,
) -> Result<Answer<Rebalanced>, Fail> {
    let service: Name = segment(path)?;
    let command = Command::Rebalance {
        service,
        budget: req.budget,
    };
    let changed = commit(&*d.cluster()?, &condition, async { Ok(command) }).await?;
    match (changed.revision, changed.applied) {
        (revision, Applied::Moved(moved)) => Ok(Answer(Rebalanced { revision, moved })),
        (_, other) => Err(Fail(ApiError::internal(
            "rebalancing",
            format!("the log answered {other:?}"),
        ))),
    }
}

/// Computes the placement that a change would produce now.
pub(crate) async fn preview(
    State(d): State<ApiState>,
    path: Path<String>,
    Body(req): Body<Preview>,
) -> Result<Answer<PlacementView>, Fail> {
    let name: Name = segment(path)?;
    let proposal = match req {
        Preview::Spec(mut spec) => {
            netd_leader::volumes::stay_all::preview(&d.cluster()?.intent(), &name, &mut spec)?;
            policy::admission::admit(&d.cluster()?.intent(), &name, &mut spec)?;
            crate::handlers::https::preview(&*d.cluster()?.manager()?, &name, &mut spec).await?;
            task_check::check_new_host_access(&*d.cluster()?, &name, &spec)?;
            Proposal::Spec(spec)
        }
        Preview::Replicas(n) => Proposal::Replicas(n),
        Preview::Rebalance(budget) => Proposal::Rebalance(budget),
    };
    let m = d.cluster()?.manager()?;
    let store = m.store.clone();
    // Placing up to a million tasks must not block an async thread.
    let seen = tokio::task::spawn_blocking(move || {
        let state = store.with(cluster::state::State::clone);
        let intent = state.intent();
        (state.preview(&name, &proposal), intent)
    })
    .await;
    let (seen, intent) = seen.map_err(|e| Fail(ApiError::internal("a preview", e)))?;
    let seen = seen.map_err(|e| Fail(e.into()))?;
    let nodes: BTreeSet<NodeId> = seen.before.keys().chain(seen.after.keys()).copied().collect();
    let nodes = nodes.into_iter().map(|node| NodePlacement {
        node,
        hostname: intent.nodes.get(&node).map(|n| n.hostname.clone()).unwrap_or_default(),
        before: seen.before.get(&node).cloned().unwrap_or_default(),
        after: seen.after.get(&node).cloned().unwrap_or_default(),
    });
    Ok(Answer(PlacementView {
        nodes: nodes.collect(),
        moved: seen.moves.iter().map(|m| m.slots.len()).sum(),
        problem: seen.problem,
    }))
}
