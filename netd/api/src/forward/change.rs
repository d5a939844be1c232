//! Runs a write on the leader: confirms the lead unless the log does, and applies each request id only once.

use axum::{
    extract::Request,
    http::{
        HeaderValue,
        header::{IF_MATCH, IF_NONE_MATCH},
        request::Parts,
    },
    middleware::Next,
    response::Response,
};
use cluster::state::Command;
use futures_util::future::BoxFuture;
use model::{
    ApiError, Code,
    api::{ClusterUpdate, REQUEST_HEADER},
    settings::{Change, Key},
};
use netd_lifecycle::ClusterMember;
use netd_manager::{Changed, Condition, Manager, store::ProposeError};
use serde_json::Value;

use super::not_leader::not_leader;
use crate::http::answer::Fail;

/// Whether the leader asks a majority to confirm its lead before it runs the handler of a write.
///
/// A leader that was paused may have been replaced without knowing it. If a handler computes its command as the
/// difference between the stored and the wanted fields, that difference can be empty against the outdated state,
/// and the client's change is acknowledged but lost. Confirming costs a round trip to the other managers.
///
/// This type has no default, so that the author of each route must decide.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leadership {
    /// The lead is confirmed first. Every route whose command is such a difference needs this, and so does a
    /// handler that gives the lead away.
    Confirmed,
    /// The body is a [`ClusterUpdate`]. The lead is confirmed unless all of its settings enter the log as they are.
    ConfirmedBySetting,
    /// The handler runs without confirmation. This suits reads, and commands that do not depend on this manager's
    /// state or that the log checks again. If a write adds nothing to the log, the lead is confirmed afterwards.
    Assumed,
}

impl Leadership {
    fn needs_confirmation(self, body: &[u8]) -> bool {
        match self {
            Leadership::Confirmed => true,
            Leadership::ConfirmedBySetting => !sets_whole_values(body),
            Leadership::Assumed => false,
        }
    }
}

/// Runs the handler of a write under the request id `id`, so that a repeat takes effect only once.
///
/// Fails if a different request has used that id. Responds with [`not_leader`] if this manager has lost the
/// lead.
pub(crate) async fn run_write(
    manager: &Manager,
    leadership: Leadership,
    id: u128,
    req: Request,
    next: Next,
) -> Result<Response, Fail> {
    let term = manager.store.watch_status().borrow().term;
    match manager.settle_term().await {
        Ok(()) => {}
        Err(ProposeError::NotLeader | ProposeError::Unknown(_)) => return Ok(not_leader()),
        // Handing over the lead must work on a full disk, which takes no command anyway.
        Err(_) if manager.store.status().disk_full => {}
        Err(e) => return Err(Fail(e.into())),
    }

    let (head, body) = req.into_parts();
    // `Repeatable::read` has already limited the body's size.
    let body = axum::body::to_bytes(body, usize::MAX).await;
    let body = body.map_err(|e| ApiError::internal("reading the body", e))?;
    let confirms_first = leadership.needs_confirmation(&body);
    if confirms_first && !manager.store.status().disk_full && manager.settle().await.is_err() {
        return Ok(not_leader());
    }

    let content = canonical_request(&head, &body);
    let handler = async {
        let response = next.run(Request::from_parts(head, body.into())).await;

        // An answer such as "it is a manager already" or "there is no such service" rests on this manager's state
        // alone. A successor may have changed that state.
        let is_final = response.status().is_success() || response.status().is_client_error();
        let is_unconfirmed = is_final && !confirms_first && manager.took_effect().is_none();
        if is_unconfirmed && !manager.store.status().disk_full && !still_leads(manager, term).await {
            return not_leader();
        }
        response
    };
    let response = manager.bind_request(id, &content, handler).await;
    response.ok_or_else(|| {
        let message = format!("the id in {REQUEST_HEADER} was used for another request; nothing was changed");
        let error = ApiError::new(Code::Conflict, message, "send a new id with each new request");
        Fail(error.because("request_id_reused").about("request", "self"))
    })
}

/// Asks a majority whether this manager has led without a break since `term`.
///
/// [`Manager::settle`] would not do, because it also succeeds on a manager that has become a follower meanwhile.
async fn still_leads(manager: &Manager, term: u64) -> bool {
    manager.store.settle().await.is_ok() && manager.leads() && manager.store.watch_status().borrow().term == term
}

/// Returns whether all settings of a [`ClusterUpdate`] enter the log as they are, rather than as a difference.
fn sets_whole_values(body: &[u8]) -> bool {
    let is_whole = |change: Change| change.key != Key::DefaultAddrPool;
    serde_json::from_slice::<ClusterUpdate>(body).is_ok_and(|update| {
        update
            .set
            .iter()
            .all(|(key, value)| Change::parse(key, value).is_ok_and(is_whole))
    })
}

/// Encodes everything that makes two requests the same. Blanks and the order of keys in the body do not count.
fn canonical_request(head: &Parts, body: &[u8]) -> Vec<u8> {
    let mut content = format!(
        "{} {}?{}\n",
        head.method,
        head.uri.path(),
        head.uri.query().unwrap_or_default()
    )
    .into_bytes();
    let conditions = [IF_MATCH, IF_NONE_MATCH].map(|name| head.headers.get(name));
    for condition in conditions {
        content.extend(condition.map(HeaderValue::as_bytes).unwrap_or_default());
        content.push(b'\n');
    }

    match serde_json::from_slice::<Value>(body) {
        Ok(mut json) => {
            json.sort_all_objects();
            content.extend(json.to_string().bytes());
        }
        Err(_) => content.extend(body),
    }
    content
}

/// Proposes the command that `prepare` builds, and waits until it is applied.
///
/// A repeated request gets its first result, and `prepare` does not run. So all checks of the state belong in
/// `prepare`: elsewhere, the request's own effect could make them fail.
pub(crate) fn commit<'a>(
    member: &'a ClusterMember,
    condition: &'a Condition,
    prepare: impl Future<Output = Result<Command, Fail>> + Send + 'a,
) -> BoxFuture<'a, Result<Changed, Fail>> {
    commit_boxed(member, condition, Box::pin(prepare))
}

/// The non-generic part of [`commit`]. With both futures boxed, [`Manager::change`] compiles once for all handlers.
fn commit_boxed<'a>(
    member: &'a ClusterMember,
    condition: &'a Condition,
    prepare: BoxFuture<'a, Result<Command, Fail>>,
) -> BoxFuture<'a, Result<Changed, Fail>> {
    Box::pin(async move { member.manager()?.change(condition, prepare).await })
}

/// Builds the error for a repeated request whose note is missing. The note records which object a command
/// affected, and a stored snapshot may lack it.
pub(crate) fn note_lost(changed: &Changed) -> Fail {
    let why = format!(
        "revision {} has the change, but the answer is no longer known",
        changed.revision
    );
    Fail(ApiError::internal("repeating a request", why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_that_are_written_as_a_difference_wait_for_the_other_managers() {
        for (set, waits) in [
            (r#""task-history-limit": "3""#, false),
            (r#""task-history-limit": "3", "encryption": "on""#, true),
            (r#""worker-access": "read""#, true),
            (r#""default-addr-pool": "10.64.0.0/10""#, true),
            ("unreadable", true),
        ] {
            let body = format!(r#"{{"set": {{{set}}}}}"#);
            assert_eq!(
                Leadership::ConfirmedBySetting.needs_confirmation(body.as_bytes()),
                waits,
                "{set}"
            );
        }
    }
}
