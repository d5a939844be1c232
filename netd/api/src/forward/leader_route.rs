//! Brings each request to the node that answers it: this node, a manager, or the leader.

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
    Code, NodeId,
    api::{CallerRole, STALE_HEADER},
};
use netd_identity::admit_manager;
use netd_lifecycle::ClusterMember;
use netd_manager::{
    Leader, Manager,
    leader_client::{Forwarded, NOT_LEADER},
};

use super::{
    change::{self, Leadership},
    not_leader::{elsewhere, not_leader},
    passed_headers, relay,
    relay_wire::{AnsweredAt, Relayed},
    role_change,
    stream_query::{self, FromStream},
    worker_access,
};
use crate::{
    ApiState,
    compat::older_leader,
    http::{
        answer::{self, Fail},
        repeatable::Repeatable,
    },
};

/// Longest wait for a leader.
const LEADER: Duration = Duration::from_secs(10);

/// After this long without a leader, a read returns local state marked as stale.
const READ: Duration = Duration::from_millis(1500);

/// How long a replaced leader may still take to answer. One that has handed over on request answers well within this.
const REPLACED_LEADER: Duration = Duration::from_secs(2);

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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Socket,
    /// Another manager, by HTTP on the managers' port.
    Manager,
    /// Any member, by a query on its stream.
    Stream,
    /// A client of a worker, whose whole request came over the stream.
    Relay,
}

impl Access {
    fn admits(self, origin: Origin) -> bool {
        use AnsweredBy::{AnyManager, Leader, Reports, View};
        match origin {
            Origin::Socket => self.on_socket,
            Origin::Manager => matches!(self.by, Leader(_) | Reports),
            // A worker answers the other views itself. Some are streams, which the relay would buffer without end.
            Origin::Relay if self.by == View => self.on_socket && self.role > CallerRole::Read,
            Origin::Relay => self.on_socket && self.by != AnsweredBy::Here,
            Origin::Stream => matches!(self.by, AnyManager | Reports),
        }
    }
}

/// The last step before every handler. A request from another node is never passed on again.
pub(crate) async fn route(d: &ApiState, access: Access, req: Request, next: Next) -> Response {
    let cluster = d.cluster_now();
    let origin = if let Some(Forwarded(peer)) = req.extensions().get() {
        // The sender may have been demoted since its last request. It then answers its client itself.
        if let Some(Err(e)) = cluster.as_ref().map(|c| admit_manager(&c.intent(), peer)) {
            return elsewhere(Fail(e.into()).into_response());
        }
        Origin::Manager
    } else if req.extensions().get::<FromStream>().is_some() {
        Origin::Stream
    } else if req.extensions().get::<Relayed>().is_some() {
        Origin::Relay
    } else {
        Origin::Socket
    };
    if !access.admits(origin) {
        return refusal(origin, req).await.into_response();
    }
    let manager = cluster.as_ref().and_then(|c| c.manager_now());
    match (access.by, cluster, manager) {
        (_, _, None) if origin != Origin::Socket => not_leader(),
        (_, Some(c), Some(m)) if origin == Origin::Relay => Box::pin(for_worker(&c, &m, access, req, next)).await,
        // The other views are tokens and keys, which no worker holds.
        (AnsweredBy::View, Some(c), None) if access.role == CallerRole::Read => {
            relay::mark_if_stale(&c, next.run(req).await)
        }
        (AnsweredBy::View, _, Some(m)) => {
            let settled = Box::pin(settle(&m)).await;
            let mut answer = next.run(req).await;
            if let Err(why) = settled
                && let Ok(why) = HeaderValue::from_str(&why)
            {
                answer.headers_mut().insert(STALE_HEADER, why);
            }
            answer
        }
        (AnsweredBy::Here, ..) | (AnsweredBy::AnyManager, _, Some(_)) | (_, None, _) => next.run(req).await,
        (_, Some(c), manager) => match (Repeatable::read(req).await, manager) {
            (Err(e), _) => e.into_response(),
            (Ok(req), _) if let Err(e) = older_leader::check(&c, &req) => Fail(e).into_response(),
            (Ok(req), Some(m)) => to_leader(&c, &m, access, origin, &req, next).await,
            (Ok(req), None) => Box::pin(as_worker(&c, access, &req, next)).await,
        },
    }
}

/// Whether another node has sent this request on its way to the leader.
pub(crate) fn is_passed_on(req: &Request) -> bool {
    let marks = req.extensions();
    marks.get::<Forwarded>().is_some() || marks.get::<FromStream>().is_some() || marks.get::<Relayed>().is_some()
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
async fn to_leader(
    c: &ClusterMember,
    m: &Manager,
    access: Access,
    origin: Origin,
    req: &Repeatable,
    next: Next,
) -> Response {
    let mut until = Instant::now() + LEADER;
    let mut leader = m.leader();
    let mut last = String::new();
    loop {
        let now = leader.borrow_and_update().clone();
        match now {
            Leader::Me => {
                let (request, next) = (req.rebuild(), next.clone());
                let answer = if let AnsweredBy::Leader(leadership) = access.by
                    && access.on_socket
                    && !req.method.is_safe()
                {
                    change::bind_id(m, leadership, req.id, request, next)
                        .await
                        .into_response()
                } else {
                    next.run(request).await
                };
                // A leader that is asked to demote itself hands over first, and leaves the rest to its successor.
                if origin != Origin::Socket || !answer.headers().contains_key(NOT_LEADER) {
                    return answer;
                }
            }
            _ if origin != Origin::Socket => return not_leader(),
            Leader::Other { node, addr } => {
                match Box::pin(pass_unless_replaced(m, node, &addr, req)).await {
                    Ok(answer) if !answer.headers().contains_key(NOT_LEADER) => return answer,
                    Ok(_) => last = format!("{node} is no longer the leader"),
                    Err(e) => last = format!("{node} ({addr}): {e}"),
                }

                // A hung leader may have used up the time. Its successor still gets the request.
                if is_successor(&leader.borrow(), node) {
                    until = until.max(Instant::now() + RETRY_DELAY);
                }
            }
            Leader::Nobody => {}
        }
        if c.manager_now().is_none() {
            // This node was demoted meanwhile, perhaps by this very request.
            return match role_change::demoted(c, &req.path, &req.body) {
                Some(answer) => answer,
                None => Box::pin(as_worker(c, access, req, next)).await,
            };
        }
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Fail(m.no_leader(&last)).into_response();
        }
        let _ = tokio::time::timeout(left.min(RETRY_DELAY), leader.changed()).await;
    }
}

/// Answers a request that a worker has relayed. Only the leader does, since others may hold an older `worker-access`.
async fn for_worker(c: &ClusterMember, m: &Manager, access: Access, req: Request, next: Next) -> Response {
    // A leader without a majority must not give out secrets by a setting that may have changed.
    if !m.leads() || (access.role == CallerRole::Administer && m.settle().await.is_err()) {
        return not_leader();
    }
    if let Err(e) = worker_access::check(c, worker_access::sender(&req), access.role) {
        return Fail(e).into_response();
    }
    let mut answer = match Repeatable::read(req).await {
        Ok(req) => to_leader(c, m, access, Origin::Relay, &req, next).await,
        Err(e) => e.into_response(),
    };
    answer.extensions_mut().insert(AnsweredAt(c.intent().revision));
    answer
}

/// Relays the request. Failing that, runs the handler, so that a wrong name is refused even without managers. A route
/// that any manager answers is not relayed, because it must work without a leader.
async fn as_worker(c: &ClusterMember, access: Access, req: &Repeatable, next: Next) -> Response {
    let failure = match access.by {
        AnsweredBy::AnyManager => None,
        _ => match relay::relay(c, access.role, req).await {
            Ok(answer) => return answer,
            Err(e) if access.role == CallerRole::Read => Some(e),
            Err(e) => return Fail(e).into_response(),
        },
    };
    let answer = next.run(req.rebuild()).await;
    if answer.extensions().get() != Some(&Code::NotManager) {
        return relay::mark_if_stale(c, answer);
    }
    match failure {
        Some(e) => Fail(e).into_response(),
        None => stream_query::pass(c, &req.path).await.into_response(),
    }
}

/// Waits until this manager has applied all acknowledged writes. The error says why that cannot be confirmed.
async fn settle(m: &Manager) -> Result<(), String> {
    let until = Instant::now() + READ;
    let mut status = m.store.watch_status();
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let why = match tokio::time::timeout(left, m.settle()).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(e)) => e.to_string(),
            Err(_) => format!(
                "this manager did not catch up with acknowledged changes within {} ms",
                READ.as_millis()
            ),
        };
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(why);
        }
        let _ = tokio::time::timeout(left.min(RETRY_DELAY), status.changed()).await;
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
async fn pass_unless_replaced(m: &Manager, node: NodeId, addr: &str, req: &Repeatable) -> std::io::Result<Response> {
    let replaced = async {
        // The channel stays open, because `m` holds its sender.
        let _ = m.leader().wait_for(|leader| is_successor(leader, node)).await;
        tokio::time::sleep(REPLACED_LEADER).await;
    };
    tokio::select! {
        answer = pass(m, node, addr, req) => answer,
        () = replaced => Err(std::io::Error::other("it has lost the lead, and does not answer")),
    }
}

async fn pass(m: &Manager, node: NodeId, addr: &str, req: &Repeatable) -> std::io::Result<Response> {
    let to: SocketAddr = addr.parse().map_err(std::io::Error::other)?;
    let mut request = hyper::Request::builder()
        .method(req.method.clone())
        .uri(&req.path)
        .header(header::HOST, "netd")
        .body(Full::new(req.body.clone()))
        .map_err(std::io::Error::other)?;
    request.headers_mut().extend(passed_headers::of_request(req));
    let (head, body) = m.leader_client.send(node, to, request).await?.into_parts();
    let mut answer = Response::new(Body::from(body));
    *answer.status_mut() = head.status;
    *answer.headers_mut() = passed_headers::select(&head.headers);
    Ok(answer)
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
