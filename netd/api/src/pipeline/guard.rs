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

pub(crate) async fn guard<F: Future<Output = Response>>(
    d: &ApiState,
    access: Access,
    mut req: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let mut caller = identify(d, &req);
    let on_socket = req.extensions().get::<Admission>().is_some();
    if on_socket {
        caller.adopt_proxied(req.headers_mut()).await;
    }
    let entry = audit::file_for(access, &caller).map(|file| {
        if access.by != AnsweredBy::Here || req.headers().contains_key(UPGRADE) {
            ensure_id(&mut req);
        }
        if caller.request_id.is_none() {
            let id = req.headers().get(REQUEST_HEADER).and_then(|id| id.to_str().ok());
            caller.request_id = id.map(str::to_owned);
        }
        // A worker may claim any role for its caller. That must not let it push real changes out of the audit log.
        let file = if worker_access::is_relayed_above_cap(d, access.role, &req) {
            AuditFile::Denied
        } else {
            file
        };
        AuditEntry::begin(&d.audit, file, &caller, &req)
    });
    let answer = run(access, caller, req, next).await;
    match entry {
        Some(entry) => entry.finish(answer).await,
        None => answer,
    }
}

/// A request from netd itself has its role as an extension. One of unknown origin has no role.
fn identify(d: &ApiState, req: &Request) -> Caller {
    if let Some(Forwarded(peer)) = req.extensions().get() {
        return Caller::forwarded_by(peer.node, req.headers(), CallerRole::Administer);
    }
    let mut caller = req.extensions().get::<Caller>().cloned().unwrap_or_else(|| Caller {
        role: req.extensions().get().copied(),
        ..Caller::default()
    });
    caller.node = caller.node.or_else(|| Some(d.cluster_now()?.me));
    caller
}

/// The id links this node's entry in the audit log to those of other nodes.
fn ensure_id(req: &mut Request) {
    if let Ok(id) = HeaderValue::from_str(&format!("{:032x}", rand::random::<u128>())) {
        req.headers_mut().entry(REQUEST_HEADER).or_insert(id);
    }
}

async fn run<F: Future<Output = Response>>(
    access: Access,
    caller: Caller,
    req: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let timer = BodyTimer::default();
    let mut req = timer.start(req);
    if !caller.may(access.role) {
        let refusal = forbidden(access, &caller, &req);
        discard(req).await;
        return refusal.into_response();
    }
    req.extensions_mut().insert(caller);
    let admission = req.extensions_mut().remove::<Admission>();
    let answer = match admission {
        Some(Admission::Refused) => {
            discard(req).await;
            limits::too_many_connections()
        }
        Some(Admission::Served { watches }) => limits::count_watch(next(req).await, watches),
        None => next(req).await,
    };
    timer.refusal().unwrap_or(answer)
}

/// Reads the body. A client that is still sending it would see a broken pipe instead of the refusal.
async fn discard(req: Request) {
    let mut body = Limited::new(req.into_body(), MAX_BODY);
    while let Some(Ok(_)) = body.frame().await {}
}

fn forbidden(access: Access, caller: &Caller, req: &Request) -> Fail {
    let who = match (&caller.user, caller.uid) {
        (Some(user), _) => format!("user {user}"),
        (None, Some(uid)) => format!("uid {uid}"),
        (None, None) => "the caller".to_owned(),
    };
    let (needs, has) = (access.role.name(), caller.role.map_or("none", CallerRole::name));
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
