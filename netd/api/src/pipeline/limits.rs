//! Keeps clients from exhausting the socket. Limits their connections, their watches (responses that stream
//! changes without end), and the time to send a body.

use std::{
    io::{self, ErrorKind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::{
    body::{Body, HttpBody},
    extract::Request,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use model::{ApiError, Code};
use netd_peer::Caller;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};

use crate::http::answer::Fail;

/// The most connections that one [`Pool`] serves.
const MAX_CONNECTIONS: usize = 1024;
/// The most watches among these connections. The rest stays free for short requests.
const MAX_WATCHES: usize = 768;
/// Further connections of one pool that wait for their refusal. netd closes any more without an answer.
const MAX_REFUSALS: usize = 256;

/// The time for a short body, and the longest pause in a long one.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// The slowest accepted upload: each time this many bytes arrive, the body gets one more second.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;

/// The connection slots of one class of callers.
///
/// Root, each role, and the users without a role have a pool each, so that none can lock out another.
pub(crate) struct Pool {
    connections: Arc<Semaphore>,
    watches: Arc<Semaphore>,
    refusals: Arc<Semaphore>,
}

/// An extension of requests on the socket: the terms on which their connection was accepted.
#[derive(Clone)]
pub(crate) enum Admission {
    Served {
        watches: Arc<Semaphore>,
    },
    /// The connection lasts only until its first request is refused.
    Refused,
}

impl Pool {
    /// Creates the pool for the class of `caller`. Callers without a role only get slots for refusals.
    pub(crate) fn for_caller(caller: &Caller) -> Pool {
        Pool {
            connections: Arc::new(Semaphore::new(caller.role.map_or(0, |_| MAX_CONNECTIONS))),
            watches: Arc::new(Semaphore::new(MAX_WATCHES)),
            refusals: Arc::new(Semaphore::new(MAX_REFUSALS)),
        }
    }

    /// Takes a slot for a new connection. Returns `None` if there is not even one for a refusal.
    pub(crate) fn admit(&self) -> Option<(Admission, OwnedSemaphorePermit)> {
        let watches = self.watches.clone();
        match self.connections.clone().try_acquire_owned() {
            Ok(permit) => Some((Admission::Served { watches }, permit)),
            Err(_) => Some((Admission::Refused, self.refusals.clone().try_acquire_owned().ok()?)),
        }
    }
}

pub(crate) fn too_many_connections() -> Response {
    too_many(MAX_CONNECTIONS, "connections", "too_many_connections")
}

fn too_many(limit: usize, what: &str, reason: &str) -> Response {
    let error = ApiError::new(
        Code::Unavailable,
        format!("callers with this role already have {limit} {what} on the socket"),
        "close some, or the same again in a second",
    );
    let headers = [(header::RETRY_AFTER, "1"), (header::CONNECTION, "close")];
    (headers, Fail(error.because(reason))).into_response()
}

/// If the answer is a stream, it holds one of `watches` until it ends.
pub(crate) fn count_watch(response: Response, watches: Arc<Semaphore>) -> Response {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if content_type.is_none_or(|value| value != "application/x-ndjson") {
        return response;
    }
    let Ok(permit) = watches.try_acquire_owned() else {
        return too_many(MAX_WATCHES, "watches", "too_many_watches");
    };

    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            // Moves the permit into the closure, which lives as long as the body.
            let _permit = &permit;
            frame
        }))
    })
}

/// Makes a stalled body fail, whichever code reads it.
#[derive(Default)]
pub(crate) struct BodyTimer {
    expired: Arc<AtomicBool>,
}

impl BodyTimer {
    /// Wraps the request's body, so that reading it fails when it arrives too slowly.
    pub(crate) fn start(&self, req: Request) -> Request {
        if req.body().is_end_stream() {
            return req;
        }

        let started = Instant::now();
        req.map(|body| {
            let state = (body.into_data_stream(), 0, self.expired.clone());
            Body::from_stream(stream::try_unfold(
                state,
                move |(mut chunks, received, expired)| async move {
                    // A fast start earns no credit for a longer pause later.
                    let earned = started + Duration::from_secs(received / MIN_BYTES_PER_SECOND);
                    let deadline = earned.min(Instant::now()) + BODY_TIMEOUT;
                    let Ok(chunk) = timeout_at(deadline, chunks.next()).await else {
                        expired.store(true, Ordering::Relaxed);
                        return Err(io::Error::from(ErrorKind::TimedOut));
                    };

                    let chunk = chunk.transpose().map_err(io::Error::other)?;
                    Ok(chunk.map(|chunk| {
                        let received = received + chunk.len() as u64;
                        (chunk, (chunks, received, expired))
                    }))
                },
            ))
        })
    }

    /// The answer 408, if the body has stalled.
    pub(crate) fn refusal(&self) -> Option<Response> {
        if !self.expired.load(Ordering::Relaxed) {
            return None;
        }

        let error = ApiError::new(
            Code::Invalid,
            format!(
                "the rest of the body did not arrive within {} s",
                BODY_TIMEOUT.as_secs()
            ),
            "send as many bytes as Content-Length says",
        );
        let close = [(header::CONNECTION, "close")];
        Some((StatusCode::REQUEST_TIMEOUT, close, Fail(error.because("body_timeout"))).into_response())
    }
}
