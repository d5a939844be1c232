//! The leader's internal routes. Other nodes call them, and the socket does not offer them.

use axum::{Extension, body::Bytes, extract::State};
use cluster::state::{Applied, Command};
use model::{ApiError, Code};
use netd_peer::Caller;
use serde::Serialize;

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        reader::Reader,
    },
};

/// Proposes a command on behalf of another manager, and returns its revision and result.
pub(crate) async fn command(State(daemon): State<ApiState>, body: Bytes) -> Result<Answer<(u64, Applied)>, Fail> {
    let (request_id, command): (u128, Command) = postcard::from_bytes(&body).map_err(|e| {
        Fail::new(
            Code::Invalid,
            format!("another manager's command cannot be read: {e}"),
            "the same netd on all managers",
        )
    })?;

    let member = daemon.cluster()?;
    let manager = member.manager()?;
    Ok(Answer(
        manager
            .propose_here(request_id, command)
            .await
            .map_err(ApiError::from)?,
    ))
}

/// Returns a log index that covers all acknowledged writes.
pub(crate) async fn settled(State(daemon): State<ApiState>) -> Result<Answer<u64>, Fail> {
    let member = daemon.cluster()?;
    let manager = member.manager()?;
    Ok(Answer(manager.store.settle().await.map_err(ApiError::from)?))
}

/// Returns, for each service whose rollout is stalled, the reason.
pub(crate) async fn stuck(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<impl Serialize>, Fail> {
    let member = daemon.cluster()?;
    let reader = Reader::of(&member, &caller);
    let mut lines = member.manager()?.stuck_lines();
    lines
        .iter_mut()
        .for_each(|(name, line)| reader.hide_message(name, line));
    Ok(Answer(lines))
}

/// Returns each service's failing and completed tasks, from the nodes' reports.
pub(crate) async fn task_trouble(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<impl Serialize>, Fail> {
    let member = daemon.cluster()?;
    let reader = Reader::of(&member, &caller);
    let mut all = member.manager()?.task_trouble(&member.intent());
    for (name, trouble) in &mut all {
        trouble
            .failing
            .iter_mut()
            .for_each(|line| reader.hide_message(name, line));
    }
    Ok(Answer(all))
}
