//! Routes that only other nodes may ask the leader for.

use axum::{body::Bytes, extract::State};
use cluster::state::{Applied, Command};
use model::{ApiError, Code};
use serde::Serialize;

use crate::{
    ApiState,
    http::answer::{Answer, Fail},
};

pub(crate) async fn command(State(d): State<ApiState>, body: Bytes) -> Result<Answer<(u64, Applied)>, Fail> {
    let (request, command): (u128, Command) = postcard::from_bytes(&body).map_err(|e| {
        Fail::new(
            Code::Invalid,
            format!("another manager's command cannot be read: {e}"),
            "the same netd on all managers",
        )
    })?;
    let c = d.cluster()?;
    let m = c.manager()?;
    Ok(Answer(m.propose_here(request, command).await.map_err(ApiError::from)?))
}

/// Returns a log index that covers all acknowledged writes.
pub(crate) async fn settled(State(d): State<ApiState>) -> Result<Answer<u64>, Fail> {
    let c = d.cluster()?;
    let m = c.manager()?;
    Ok(Answer(m.store.settle().await.map_err(ApiError::from)?))
}

pub(crate) async fn stuck(State(d): State<ApiState>) -> Result<Answer<impl Serialize>, Fail> {
    Ok(Answer(d.cluster()?.manager()?.stuck()))
}

pub(crate) async fn task_trouble(State(d): State<ApiState>) -> Result<Answer<impl Serialize>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(c.manager()?.task_trouble(&c.intent())))
}
