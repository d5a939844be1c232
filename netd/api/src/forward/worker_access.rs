//! The setting `worker-access`: the cap on the role of a request or stream that comes through a worker.
//!
//! Managers check relayed requests in `leader_route`, streams in `server::node_streams`, and
//! `take_from` in `ports`.

use std::time::Duration;

use axum::extract::{Request, State};
use model::{
    ApiError, Code, Intent, NodeId,
    api::{CallerRole, worker_access::KEY},
    intent::Role,
};
use netd_lifecycle::ClusterMember;
use netd_peer::Caller;
use serde::Serialize;
use tokio::time::timeout;

use super::{relay_wire::Relayed, stream_query::from_manager};
use crate::{
    ApiState,
    http::answer::{Answer, Fail},
};

/// The query and the route by which a worker reads the cap.
pub(crate) const PATH: &str = "/internal/worker-access";

/// How long a worker waits for a manager's answer.
const READ_TIMEOUT: Duration = Duration::from_millis(1500);
/// Longest wait until this manager's value is known to be current.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Refuses a role above the cap of `node`. Only a manager can answer.
pub(crate) fn check(c: &ClusterMember, node: Option<NodeId>, needs: CallerRole) -> Result<(), ApiError> {
    let manager = c.manager()?;
    let cap = node.map_or(CallerRole::Read, |node| manager.access_of(node));
    if needs > cap {
        return Err(refusal(&c.intent(), node, needs, cap));
    }
    Ok(())
}

/// Like [`check`], but the cap does not apply to a caller on a manager's socket.
pub(crate) fn check_caller(c: &ClusterMember, caller: &Caller, needs: CallerRole) -> Result<(), ApiError> {
    if caller.node.is_some_and(|node| is_manager(&c.intent(), node)) {
        return Ok(());
    }
    check(c, caller.node, needs)
}

pub(crate) fn is_manager(intent: &Intent, node: NodeId) -> bool {
    intent.nodes.get(&node).is_some_and(|node| node.role == Role::Manager)
}

/// The node that has relayed a request, by the certificate of its stream.
pub(crate) fn sender(req: &Request) -> Option<NodeId> {
    req.extensions().get::<Caller>()?.node
}

/// Whether a worker relayed this request, and this node cannot grant it the role `needs`.
pub(crate) fn is_relayed_above_cap(d: &ApiState, needs: CallerRole, req: &Request) -> bool {
    let cap = || local_cap(&*d.cluster_now()?, sender(req)?);
    req.extensions().get::<Relayed>().is_some() && cap().is_none_or(|cap| needs > cap)
}

/// The cap of `node` in this node's log; `None` on a worker.
pub(crate) fn local_cap(c: &ClusterMember, node: NodeId) -> Option<CallerRole> {
    c.manager_now().map(|manager| manager.access_of(node))
}

/// Waits until this manager's value is current.
/// A manager that is cut off must not grant what the others have revoked.
pub(crate) async fn confirm(c: &ClusterMember) -> Result<(), ApiError> {
    let manager = c.manager()?;
    let settled = timeout(SETTLE_TIMEOUT, manager.settle()).await;
    Ok(settled.map_err(|_| manager.no_leader("no majority confirms worker-access"))??)
}

/// The cap, on any node. Returns `None` on a worker that gets no answer.
pub(crate) async fn read(c: &ClusterMember) -> Option<CallerRole> {
    let named = c.intent().fields.cluster.worker_access;
    match c.manager_now() {
        Some(manager) => Some(manager.worker_access()),
        None if named.is_some() => named,
        None if c.intent().confines_workers() => Some(CallerRole::Read),
        None => timeout(READ_TIMEOUT, from_manager(c, PATH)).await.ok()?.ok(),
    }
}

/// The handler of [`PATH`].
pub(crate) async fn get(State(d): State<ApiState>) -> Result<Answer<impl Serialize>, Fail> {
    Ok(Answer(d.cluster()?.manager()?.worker_access()))
}

/// The leader's refusal of a request that needs more than `worker-access` allows.
fn refusal(intent: &Intent, node: Option<NodeId>, needs: CallerRole, cap: CallerRole) -> ApiError {
    let managers = intent.nodes.values().filter(|node| node.role == Role::Manager);
    let managers: Vec<&str> = managers.map(|node| node.hostname.as_str()).collect();
    let needs = needs.name();
    let cap = cap.name();
    let name = node
        .and_then(|id| intent.nodes.get(&id))
        .map_or("NODE", |node| &node.hostname);
    let mut hint = format!(
        "the same command on {}\non a manager: netctl node update {name} --access {needs}",
        managers.join(" or ")
    );
    let setting = if node.is_some_and(|id| intent.fields.node(id).access.is_some()) {
        "its access"
    } else {
        hint.push_str(&format!("\non a manager: netctl cluster update worker-access={needs}"));
        KEY
    };
    ApiError::new(
        Code::NotManager,
        format!("this node is a worker: the request needs the role {needs}, and {setting} is {cap}"),
        hint,
    )
    .because("worker_access")
}
