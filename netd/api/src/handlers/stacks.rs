//! Handles `/v1/stacks`, by which the leader deploys a stack and undoes that. See [`netd_leader::stacks`].

use std::time::Duration;

use axum::{
    Extension,
    extract::{Path, State},
};
use model::{
    Code,
    api::{DeploymentView, Done, StackSpec},
};
use netd_leader::{
    stacks::{self, Options},
    volumes::leader::Leader,
};
use netd_peer::Caller;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::named_orders;
use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::BodyWithJson,
        parameters::Query,
        reader::Reader,
    },
};

const DEFAULT_TIMEOUT_MS: u64 = 60_000;
/// A year. A longer timeout would overflow the sums of times.
const MAX_TIMEOUT_MS: u64 = 365 * 24 * 3600 * 1000;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RunQuery {
    /// Whether to only check and describe the changes. Default: false.
    dry_run: Option<bool>,
    /// Whether to end with the last write, without waiting for the tasks. Default: false.
    detach: Option<bool>,
    /// How many ms each wait may last without progress. Default: 60,000.
    timeout_ms: Option<u64>,
    /// Whether the nodes pull the images before tasks are stopped for them. Default: true.
    pull: Option<bool>,
}

impl From<RunQuery> for Options {
    fn from(query: RunQuery) -> Options {
        Options {
            timeout: Duration::from_millis(query.timeout_ms.unwrap_or(DEFAULT_TIMEOUT_MS).min(MAX_TIMEOUT_MS)),
            detach: query.detach == Some(true),
            skips_pulls: query.pull == Some(false),
            is_dry_run: query.dry_run == Some(true),
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct InspectQuery {
    /// Return only the deployment with this number.
    id: Option<u64>,
}

/// Admits a stack as a whole and starts its deployment, or refuses it with nothing changed.
pub(crate) async fn deploy(
    State(daemon): State<ApiState>,
    Path(stack): Path<String>,
    Query(query): Query<RunQuery>,
    BodyWithJson(mut request, json): BodyWithJson<StackSpec>,
) -> Result<Answer<DeploymentView>, Fail> {
    record_named_orders(&json, &mut request);
    Ok(Answer(
        stacks::submit(&daemon, stack, Some(request), query.into()).await?,
    ))
}

/// Keeps the networks, secrets, configs and services of the body for a later [`deploy`].
pub(crate) async fn add_part(
    State(daemon): State<ApiState>,
    Path((stack, number)): Path<(String, String)>,
    BodyWithJson(mut part, json): BodyWithJson<StackSpec>,
) -> Result<Answer<Done>, Fail> {
    let Ok(number) = number.parse() else {
        let message = format!("{number:.40?} is not the number of a part");
        return Err(Fail::new(Code::Invalid, message, "choose a random number below 2^53"));
    };
    record_named_orders(&json, &mut part);
    stacks::add_part(&*daemon.cluster()?, stack, number, part)?;
    Ok(Answer(Done {}))
}

fn record_named_orders(sent: &Value, request: &mut StackSpec) {
    for (name, service) in &mut request.services {
        named_orders::record(&sent["services"][name.as_str()]["spec"], &mut service.spec);
    }
}

pub(crate) async fn roll_back(
    State(daemon): State<ApiState>,
    Path(stack): Path<String>,
    Query(query): Query<RunQuery>,
) -> Result<Answer<DeploymentView>, Fail> {
    Ok(Answer(stacks::submit(&daemon, stack, None, query.into()).await?))
}

/// Lists the stack's deployments that wait or run, and the latest that have ended, the oldest first.
pub(crate) async fn inspect(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Path(stack): Path<String>,
    Query(query): Query<InspectQuery>,
) -> Result<Answer<Vec<DeploymentView>>, Fail> {
    let leader = Leader::settled(&daemon).await?;
    Reader::of(&leader.member, &caller).refuse_confined("read the deployments of a stack")?;
    Ok(Answer(stacks::list(&leader, &stack, query.id).await))
}

pub(crate) async fn cancel(
    State(daemon): State<ApiState>,
    Path(stack): Path<String>,
) -> Result<Answer<Vec<DeploymentView>>, Fail> {
    let leader = Leader::of(&daemon)?;
    // The client's request id is task-local. Spawning keeps these commands from using it.
    let cancelling = netd_support::sync::spawn(async move { stacks::cancel(&leader, &stack).await });
    let cancelled = cancelling
        .await
        .map_err(|e| model::ApiError::internal("cancelling a deployment", e))?;
    Ok(Answer(cancelled?))
}
