//! Brings each request to the node that answers it: this node, a manager, or the leader.
//!
//! Managers are the members of Raft, and reach their leader by HTTP. Workers have only a stream to a manager.
//! The way of a request depends on its route's [`AnsweredBy`], its [`Origin`] and this node's role. A node's
//! *view* is its local copy of the cluster's state.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderValue, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use http_body_util::Full;
use model::{
    ApiError, Code, NodeId,
    api::{CallerRole, STALE_HEADER},
};
use netd_identity::admit_manager;
use netd_lifecycle::ClusterMember;
use netd_manager::{
    Leader, Manager,
    leader_client::{Forwarded, NOT_LEADER},
    store::ProposeError,
};

use super::{
    change::{self, Leadership},
    not_leader::{mark_for_retry, not_leader},
    passed_headers, relay,
    relay_wire::{AnsweredAt, Relayed},
    role_change,
    stream_query::{self, FromStream},
    worker_access,
};
use crate::{
    ApiState,
    http::{
        answer::{self, Fail},
        repeatable::Repeatable,
    },
};

/// Longest wait for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// After this long without a leader, a read returns local state marked as stale.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long a replaced leader may still take to answer. One that has handed over on request answers well within this.
const REPLACED_LEADER_GRACE: Duration = Duration::from_secs(2);

/// Retry delay, unless an event prompts a retry.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The node that answers a route. Every route declares one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AnsweredBy {
    /// This node: the request is about the node itself.
    Here,
    /// This node, from its view. A manager first waits until it has every acknowledged write.
    View,
    /// Any manager, from its own memory. Workers may ask.
    AnyManager,
    /// The leader, from the reports in its memory. Workers may ask.
    Reports,
    /// The leader. Workers may ask as far as `worker-access` allows.
    Leader(Leadership),
}

/// A route's declaration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Access {
    /// The route's pattern, such as `/v1/tasks/{id}`.
    pub(crate) path: &'static str,
    pub(crate) by: AnsweredBy,
    /// The least role that a caller needs.
    pub(crate) role: CallerRole,
    /// `false`: only other nodes may ask.
    pub(crate) on_socket: bool,
}

/// The way by which a request has reached this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// A local client, on the Unix socket.
    Socket,
    /// Another manager, by HTTP on the managers' port.
    Manager,
    /// Any member, by a query on its stream.
    Stream,
    /// A client of a worker, whose whole request came over the stream.
    Relay,
}

impl Origin {
    /// Reads the mark that the receiving server has put on the request.
    fn of(req: &Request) -> Origin {
        let extensions = req.extensions();
        if extensions.get::<Forwarded>().is_some() {
            Origin::Manager
        } else if extensions.get::<FromStream>().is_some() {
            Origin::Stream
        } else if extensions.get::<Relayed>().is_some() {
            Origin::Relay
        } else {
            Origin::Socket
        }
    }
}

impl Access {
    /// Returns whether the route is offered to requests from `origin`.
    fn admits(self, origin: Origin) -> bool {
        use AnsweredBy::{AnyManager, Leader, Reports, View};
        match origin {
            Origin::Socket => self.on_socket,
            Origin::Manager => matches!(self.by, Leader(_) | Reports),
            // Only views that need a higher role, such as tokens, are relayed. A worker answers the others itself,
            // and some of those are streams, which the relay would buffer without end.
            Origin::Relay if self.by == View => self.on_socket && self.role > CallerRole::Read,
            Origin::Relay => self.on_socket && self.by != AnsweredBy::Here,
            Origin::Stream => matches!(self.by, AnyManager | Reports),
        }
    }
}

/// Runs the handler here, or forwards the request. A request from another node is never forwarded again.
pub(crate) async fn route(daemon: &ApiState, access: Access, req: Request, next: Next) -> Response {
    let cluster = daemon.cluster_now();
    // A forwarding manager may have been demoted since its last request. It then answers its client itself.
    if let Some(Forwarded(peer)) = req.extensions().get()
        && let Some(member) = &cluster
        && let Err(e) = admit_manager(&member.intent(), peer)
    {
        return mark_for_retry(Fail(e.into()).into_response());
    }

    let origin = Origin::of(&req);
    if !access.admits(origin) {
        return refusal(origin, req).await.into_response();
    }

    let manager = cluster.as_ref().and_then(|member| member.manager_now());
    match (access.by, cluster, manager) {
        // The sender takes this node for a manager, and must try elsewhere.
        (_, _, None) if origin != Origin::Socket => not_leader(),
        (_, Some(member), Some(manager)) if origin == Origin::Relay => {
            Box::pin(serve_relayed(&member, &manager, access, req, next)).await
        }
        // Views that need a higher role are tokens and keys, which no worker holds.
        (AnsweredBy::View, Some(member), None) if access.role == CallerRole::Read => {
            relay::mark_if_stale(&member, next.run(req).await)
        }
        (AnsweredBy::View, _, Some(manager)) => read_settled_view(&manager, req, next).await,
        (AnsweredBy::Here, ..) | (AnsweredBy::AnyManager, _, Some(_)) => next.run(req).await,
        // Outside a cluster, there is no node to forward to.
        (_, None, _) => next.run(req).await,
        (_, Some(member), manager) => {
            let req = match Repeatable::read(req).await {
                Ok(req) => req,
                Err(e) => return e.into_response(),
            };
            if let Err(e) = check_leader_release(&member, &req) {
                return Fail(e).into_response();
            }
            match manager {
                Some(manager) => send_to_leader(&member, &manager, access, origin, &req, next).await,
                None => Box::pin(route_on_worker(&member, access, &req, next)).await,
            }
        }
    }
}

/// Refuses to finish the upgrade through a leader of the previous release, which would take it for its own upgrade.
fn check_leader_release(member: &ClusterMember, req: &Repeatable) -> Result<(), ApiError> {
    let finishes_upgrade = !req.method.is_safe() && req.path == "/v1/cluster/upgrade";
    match member.leader() {
        Some(leader) if finishes_upgrade => {
            cluster::upgrade::check_finishing_leader(&member.intent(), &member.facts(), member.me, leader)
        }
        _ => Ok(()),
    }
}

/// Runs a read once this manager has all acknowledged writes. If that fails, the response is marked as stale.
async fn read_settled_view(manager: &Manager, req: Request, next: Next) -> Response {
    let settled = Box::pin(settle(manager)).await;
    let mut response = next.run(req).await;
    if let Err(reason) = settled
        && let Ok(reason) = HeaderValue::try_from(reason.to_string())
    {
        response.headers_mut().insert(STALE_HEADER, reason);
    }
    response
}

/// Whether another node has sent this request on its way to the leader.
pub(crate) fn is_passed_on(req: &Request) -> bool {
    Origin::of(req) != Origin::Socket
}

async fn refusal(origin: Origin, req: Request) -> Fail {
    match origin {
        Origin::Socket => answer::unknown_path(req).await,
        Origin::Manager => Fail::new(
            Code::Forbidden,
            "managers forward only requests that need the leader",
            "",
        ),
        Origin::Stream | Origin::Relay => Fail(stream_query::not_offered(req.uri().path())),
    }
}

/// Runs the handler if this manager leads, else passes the request on. Repeats it after a change of leader.
async fn send_to_leader(
    member: &ClusterMember,
    manager: &Manager,
    access: Access,
    origin: Origin,
    req: &Repeatable,
    next: Next,
) -> Response {
    let mut deadline = Instant::now() + LEADER_TIMEOUT;
    let mut leader = manager.leader();
    let mut last_failure = String::new();
    loop {
        let current_leader = leader.borrow_and_update().clone();
        match current_leader {
            Leader::Me => {
                let response = run_as_leader(manager, access, req, next.clone()).await;
                // A leader that is asked to demote itself hands over first, and leaves the rest to its successor.
                if origin != Origin::Socket || !response.headers().contains_key(NOT_LEADER) {
                    return response;
                }
            }
            _ if origin != Origin::Socket => return not_leader(),
            Leader::Other { node, addr } => {
                match Box::pin(pass_unless_replaced(manager, node, &addr, req)).await {
                    Ok(response) if !response.headers().contains_key(NOT_LEADER) => return response,
                    Ok(_) => last_failure = format!("{node} is no longer the leader"),
                    Err(e) => last_failure = format!("{node} ({addr}): {e}"),
                }

                // A hung leader may have used up the time. Its successor still gets the request.
                if is_successor(&leader.borrow(), node) {
                    deadline = deadline.max(Instant::now() + RETRY_DELAY);
                }
            }
            Leader::Nobody => {}
        }

        if member.manager_now().is_none() {
            // This node was demoted meanwhile, perhaps by this very request.
            return match role_change::answer_own_demotion(member, &req.path, &req.body) {
                Some(response) => response,
                None => Box::pin(route_on_worker(member, access, req, next)).await,
            };
        }

        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Fail(manager.no_leader(&last_failure)).into_response();
        }
        let _ = tokio::time::timeout(remaining.min(RETRY_DELAY), leader.changed()).await;
    }
}

/// Runs the handler. A client's write runs under its request id.
async fn run_as_leader(manager: &Manager, access: Access, req: &Repeatable, next: Next) -> Response {
    let request = req.rebuild();
    match access.by {
        AnsweredBy::Leader(leadership) if access.on_socket && !req.method.is_safe() => {
            change::run_write(manager, leadership, req.id, request, next)
                .await
                .into_response()
        }
        _ => next.run(request).await,
    }
}

/// Answers a request that a worker has relayed. Only the leader does, since others may hold an older `worker-access`.
async fn serve_relayed(
    member: &ClusterMember,
    manager: &Manager,
    access: Access,
    req: Request,
    next: Next,
) -> Response {
    // A leader without a majority must not give out secrets by a setting that may have changed.
    if !manager.leads() || (access.role == CallerRole::Administer && manager.settle().await.is_err()) {
        return not_leader();
    }
    if let Err(e) = worker_access::check(member, worker_access::sender(&req), access.role) {
        return Fail(e).into_response();
    }

    let mut response = match Repeatable::read(req).await {
        Ok(req) => send_to_leader(member, manager, access, Origin::Relay, &req, next).await,
        Err(e) => e.into_response(),
    };
    response.extensions_mut().insert(AnsweredAt(member.intent().revision));
    response
}

/// Answers a request on a worker, by the first of these ways that works:
///
/// 1. Relay it to the leader. A route that any manager answers skips this, because it must work without a leader.
///    If relaying fails, only a route for the role `read` goes on.
/// 2. Run the handler here, so that a wrong name is refused even without managers.
/// 3. If the handler needs a manager, and step 1 was skipped, ask the manager at the other end of the stream.
async fn route_on_worker(member: &ClusterMember, access: Access, req: &Repeatable, next: Next) -> Response {
    let relay_error = match access.by {
        AnsweredBy::AnyManager => None,
        _ => match relay::relay(member, access.role, req).await {
            Ok(response) => return response,
            Err(e) if access.role == CallerRole::Read => Some(e),
            Err(e) => return Fail(e).into_response(),
        },
    };

    let response = next.run(req.rebuild()).await;
    if response.extensions().get() != Some(&Code::NotManager) {
        return relay::mark_if_stale(member, response);
    }
    match relay_error {
        Some(e) => Fail(e).into_response(),
        None => stream_query::pass(member, &req.path).await.into_response(),
    }
}

/// Why a manager cannot confirm that it has all acknowledged writes.
#[derive(Debug, thiserror::Error)]
enum SettleError {
    #[error(transparent)]
    Failed(ProposeError),
    #[error("this manager did not catch up with acknowledged changes within {} ms", SETTLE_TIMEOUT.as_millis())]
    Timeout,
}

/// Waits until this manager has applied all acknowledged writes.
async fn settle(manager: &Manager) -> Result<(), SettleError> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    let mut status = manager.store.watch_status();
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let why = match tokio::time::timeout(remaining, manager.settle()).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(e)) => SettleError::Failed(e),
            Err(_) => SettleError::Timeout,
        };

        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(why);
        }
        let _ = tokio::time::timeout(remaining.min(RETRY_DELAY), status.changed()).await;
    }
}

/// Whether a leader is known, and is not `former`.
fn is_successor(leader: &Leader, former: NodeId) -> bool {
    match leader {
        Leader::Me => true,
        Leader::Other { node, .. } => *node != former,
        Leader::Nobody => false,
    }
}

/// Like [`pass`], but gives up soon after another manager has taken the lead. A hung leader keeps its connections open.
async fn pass_unless_replaced(
    manager: &Manager,
    node: NodeId,
    addr: &str,
    req: &Repeatable,
) -> std::io::Result<Response> {
    let replaced = async {
        // The channel stays open, because `manager` holds its sender.
        let _ = manager.leader().wait_for(|leader| is_successor(leader, node)).await;
        tokio::time::sleep(REPLACED_LEADER_GRACE).await;
    };
    tokio::select! {
        response = pass(manager, node, addr, req) => response,
        () = replaced => Err(std::io::Error::other("it has lost the lead, and does not answer")),
    }
}

/// Forwards the request to the manager `node` at `addr`, and returns its response.
async fn pass(manager: &Manager, node: NodeId, addr: &str, req: &Repeatable) -> std::io::Result<Response> {
    let to: SocketAddr = addr.parse().map_err(std::io::Error::other)?;
    let mut request = hyper::Request::builder()
        .method(req.method.clone())
        .uri(&req.path)
        .header(header::HOST, "netd")
        .body(Full::new(req.body.clone()))
        .map_err(std::io::Error::other)?;
    request.headers_mut().extend(passed_headers::of_request(req));

    let (head, body) = manager.leader_client.send(node, to, request).await?.into_parts();
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = head.status;
    *response.headers_mut() = passed_headers::select(&head.headers);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_nodes_reach_only_the_routes_that_are_for_them() {
        for (by, manager, stream) in [
            (AnsweredBy::Here, false, false),
            (AnsweredBy::View, false, false),
            (AnsweredBy::AnyManager, false, true),
            (AnsweredBy::Reports, true, true),
            (AnsweredBy::Leader(Leadership::Assumed), true, false),
        ] {
            for on_socket in [false, true] {
                let admitted = [Origin::Socket, Origin::Manager, Origin::Stream, Origin::Relay].map(|o| {
                    Access {
                        path: "/",
                        by,
                        role: CallerRole::Read,
                        on_socket,
                    }
                    .admits(o)
                });
                let relay = on_socket && !matches!(by, AnsweredBy::Here | AnsweredBy::View);
                assert_eq!(admitted, [on_socket, manager, stream, relay], "{by:?}");
            }
        }
    }
}
