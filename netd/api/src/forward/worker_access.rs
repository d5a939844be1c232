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
use netd_util::shell::Word;
use serde::Serialize;
use tokio::time::timeout;

use super::{relay_wire::Relayed, stream_query::query_manager};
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

/// Fails if the role `needs` exceeds the cap of `node`, or if this node is no manager. An unknown node may only
/// read.
pub(crate) fn check(member: &ClusterMember, node: Option<NodeId>, needs: CallerRole) -> Result<(), ApiError> {
    let manager = member.manager()?;
    let cap = node.map_or(CallerRole::Read, |node| manager.access_of(node));
    if needs > cap {
        return Err(refusal(&member.intent(), node, needs, cap));
    }
    Ok(())
}

/// Like [`check`], but the cap does not apply to a caller on a manager's socket.
pub(crate) fn check_caller(member: &ClusterMember, caller: &Caller, needs: CallerRole) -> Result<(), ApiError> {
    if caller.node.is_some_and(|node| is_manager(&member.intent(), node)) {
        return Ok(());
    }
    check(member, caller.node, needs)
}

pub(crate) fn is_manager(intent: &Intent, node: NodeId) -> bool {
    intent.nodes.get(&node).is_some_and(|node| node.role == Role::Manager)
}

/// The node that has relayed a request, by the certificate of its stream.
pub(crate) fn sender(req: &Request) -> Option<NodeId> {
    req.extensions().get::<Caller>()?.node
}

/// Whether a worker relayed this request, and this node cannot grant it the role `needs`.
pub(crate) fn is_relayed_above_cap(daemon: &ApiState, needs: CallerRole, req: &Request) -> bool {
    if req.extensions().get::<Relayed>().is_none() {
        return false;
    }
    let cap = daemon.cluster_now().and_then(|member| local_cap(&member, sender(req)?));
    cap.is_none_or(|cap| needs > cap)
}

/// The cap of `node` in this node's log; `None` on a worker.
pub(crate) fn local_cap(member: &ClusterMember, node: NodeId) -> Option<CallerRole> {
    member.manager_now().map(|manager| manager.access_of(node))
}

/// Waits until this manager's value is current.
/// A manager that is cut off must not grant what the others have revoked.
pub(crate) async fn confirm(member: &ClusterMember) -> Result<(), ApiError> {
    let manager = member.manager()?;
    let settled = timeout(SETTLE_TIMEOUT, manager.settle()).await;
    Ok(settled.map_err(|_| manager.no_leader("no majority confirms worker-access"))??)
}

/// Returns the cluster-wide cap. A worker that cannot derive it from its own state asks a manager, and returns
/// `None` if none answers.
pub(crate) async fn read_cluster_cap(member: &ClusterMember) -> Option<CallerRole> {
    let configured = member.intent().fields.cluster.worker_access;
    match member.manager_now() {
        Some(manager) => Some(manager.worker_access()),
        None if configured.is_some() => configured,
        None if member.intent().confines_workers() => Some(CallerRole::Read),
        None => timeout(READ_TIMEOUT, query_manager(member, PATH)).await.ok()?.ok(),
    }
}

/// The handler of [`PATH`].
pub(crate) async fn get(State(daemon): State<ApiState>) -> Result<Answer<impl Serialize>, Fail> {
    Ok(Answer(daemon.cluster()?.manager()?.worker_access()))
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
        managers.join(" or "),
        name = Word(&name),
        needs = Word(&needs)
    );
    let setting = if node.is_some_and(|id| intent.fields.node(id).access.is_some()) {
        "its access"
    } else {
        hint.push_str(&format!(
            "\non a manager: netctl cluster update worker-access={}",
            Word(&needs)
        ));
        KEY
    };

    ApiError::new(
        Code::NotManager,
        format!("this node is a worker: the request needs the role {needs}, and {setting} is {cap}"),
        hint,
    )
    .because("worker_access")
}
