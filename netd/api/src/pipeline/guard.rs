//! The first step of every route: checks the caller's role, applies the limits and writes the audit log.

use axum::{
    extract::Request,
    http::{HeaderValue, header::UPGRADE},
    response::{IntoResponse, Response},
};
use http_body_util::{BodyExt, Limited};
use model::{
    ApiError, Code,
    api::{CallerRole, REQUEST_HEADER},
};
use netd_lifecycle::AuditFile;
use netd_manager::leader_client::Forwarded;
use netd_peer::Caller;

use super::{
    audit::{self, AuditEntry},
    limits::{self, Admission, BodyTimer},
};
use crate::{
    ApiState,
    forward::{
        leader_route::{Access, AnsweredBy},
        worker_access,
    },
    http::answer::{Fail, MAX_BODY},
};

/// Runs `next` if the caller may use the route, and records the outcome in the audit log.
pub(crate) async fn guard<F: Future<Output = Response>>(
    daemon: &ApiState,
    access: Access,
    mut req: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let mut caller = identify_caller(daemon, &req);
    let on_socket = req.extensions().get::<Admission>().is_some();
    if on_socket {
        caller.adopt_proxied(req.headers_mut()).await;
    }

    let entry = begin_audit(daemon, access, &mut caller, &mut req);
    let response = run_if_permitted(access, caller, req, next).await;
    match entry {
        Some(entry) => entry.finish(response).await,
        None => response,
    }
}

/// Starts the request's entry in the audit log. Returns `None` if the request needs none.
fn begin_audit<'a>(
    daemon: &'a ApiState,
    access: Access,
    caller: &mut Caller,
    req: &mut Request,
) -> Option<AuditEntry<'a>> {
    let mut file = audit::file_for(access, caller)?;

    let may_reach_other_nodes = access.by != AnsweredBy::Here || req.headers().contains_key(UPGRADE);
    if may_reach_other_nodes {
        ensure_id(req);
    }
    if caller.request_id.is_none() {
        let id = req.headers().get(REQUEST_HEADER).and_then(|id| id.to_str().ok());
        caller.request_id = id.map(str::to_owned);
    }

    // A worker may claim any role for its caller. That must not let it push real changes out of the audit log.
    if worker_access::is_relayed_above_cap(daemon, access.role, req) {
        file = AuditFile::Denied;
    }
    Some(AuditEntry::begin(&daemon.audit, file, caller, req))
}

/// Determines who has sent a request. One from netd itself has its role as an extension, and one of unknown
/// origin has no role.
fn identify_caller(daemon: &ApiState, req: &Request) -> Caller {
    if let Some(Forwarded(peer)) = req.extensions().get() {
        return Caller::forwarded_by(peer.node, req.headers(), CallerRole::Administer);
    }

    let mut caller = req.extensions().get::<Caller>().cloned().unwrap_or_else(|| Caller {
        role: req.extensions().get().copied(),
        ..Caller::default()
    });
    caller.node = caller.node.or_else(|| Some(daemon.cluster_now()?.me));
    caller
}

/// Gives the request an id unless it has one. The id links this node's audit entry to those of other nodes.
fn ensure_id(req: &mut Request) {
    if let Ok(id) = HeaderValue::from_str(&format!("{:032x}", rand::random::<u128>())) {
        req.headers_mut().entry(REQUEST_HEADER).or_insert(id);
    }
}

/// Runs `next`, unless the caller lacks the role or has exceeded a limit.
async fn run_if_permitted<F: Future<Output = Response>>(
    access: Access,
    caller: Caller,
    req: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let timer = BodyTimer::default();
    let mut req = timer.start(req);
    if !caller.may(access.role) {
        let refusal = forbidden(access, &caller, &req);
        discard_body(req).await;
        return refusal.into_response();
    }

    req.extensions_mut().insert(caller);
    let admission = req.extensions_mut().remove::<Admission>();
    let response = match admission {
        Some(Admission::Refused) => {
            discard_body(req).await;
            limits::too_many_connections()
        }
        Some(Admission::Served { watches }) => limits::count_watch(next(req).await, watches),
        None => next(req).await,
    };
    timer.refusal().unwrap_or(response)
}

/// Reads the body. A client that is still sending it would see a broken pipe instead of the refusal.
async fn discard_body(req: Request) {
    let mut body = Limited::new(req.into_body(), MAX_BODY);
    while let Some(Ok(_)) = body.frame().await {}
}

fn forbidden(access: Access, caller: &Caller, req: &Request) -> Fail {
    let who = match (&caller.user, caller.uid) {
        (Some(user), _) => format!("user {user}"),
        (None, Some(uid)) => format!("uid {uid}"),
        (None, None) => "the caller".to_owned(),
    };
    let needs = access.role.name();
    let has = caller.role.map_or("none", CallerRole::name);
    let error = ApiError::new(
        Code::Forbidden,
        format!(
            "{} {} needs the role {needs}; {who} has {has}",
            req.method(),
            req.uri().path()
        ),
        format!("the same as root, or as a member of a group that socket.{needs} names in netd's configuration"),
    );
    Fail(error.because("role"))
}
