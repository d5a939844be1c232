//! One request to netd's own API as a stream.
//!
//! The opening names the method and the path. A frame with the body follows. The answer is the status in two bytes,
//! and a frame with its body.

use std::{io, time::Duration};

use axum::{Router, body::Body, extract::Request, http::header::CONTENT_TYPE};
use model::api::CallerRole;
use netd_lifecycle::ClusterMember;
use netd_rpc::frame;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    time::timeout,
};
use tower::ServiceExt;

use super::{Duplex, StreamRequest};
use crate::caller::Caller;

/// The largest body of a request to the API, in bytes. Ample for a service with a large environment.
pub const MAX_BODY: usize = 1 << 20;
/// In bytes.
const MAX_ANSWER: usize = 8 << 20;
/// The same for the status, which lists every backend of the cluster.
const MAX_STATUS: usize = 64 << 20;
/// Longest life of a call whose sender neither reads nor closes.
const LIFETIME: Duration = Duration::from_secs(60);

/// Marks a request that came as such a stream.
#[derive(Clone, Copy)]
pub struct CalledByNode;

/// Starts the answering side. The request runs with `role` at most, since the nodes on its way checked no other.
pub(super) fn connect(c: &ClusterMember, role: CallerRole, request: &StreamRequest) -> DuplexStream {
    let (near, far) = duplex(64 << 10);
    let mut request = request.clone();
    request.caller = Caller {
        role: request.caller.role.min(Some(role)),
        node: Some(request.from),
        ..request.caller
    };
    tokio::spawn(timeout(LIFETIME, answer(c.router(), request, far)));
    near
}

async fn answer(router: Router, opening: StreamRequest, mut io: DuplexStream) -> io::Result<()> {
    let body = frame::read_bytes(&mut io, MAX_BODY).await?;
    let limit = max_answer(&opening.path);
    let request = Request::builder()
        .method(opening.method.as_str())
        .uri(opening.path)
        .header(CONTENT_TYPE, "application/json")
        .extension(opening.caller)
        .extension(CalledByNode)
        .body(Body::from(body))
        .map_err(io::Error::other)?;
    let Ok(response) = tokio::select! {
        response = router.oneshot(request) => response,
        // The stream's quota bounds the handlers only if they end with their streams.
        _ = io.read_u8() => return Ok(()),
    };
    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, limit).await.map_err(io::Error::other)?;
    io.write_u16(head.status.as_u16()).await?;
    io.write_all(&frame::encode_bytes(&body)?).await
}

/// The asking side. Returns the status and the body.
pub(crate) async fn exchange(io: &mut impl Duplex, path: &str, body: &[u8]) -> io::Result<(u16, Vec<u8>)> {
    frame::send(io, &frame::encode_bytes(body)?).await?;
    Ok((io.read_u16().await?, frame::read_bytes(io, max_answer(path)).await?))
}

fn max_answer(path: &str) -> usize {
    match path.split('?').next() {
        Some("/v1/status") => MAX_STATUS,
        _ => MAX_ANSWER,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_status_may_exceed_the_usual_length() {
        for (path, is_read) in [("/v1/status", true), ("/v1/flows/local", false)] {
            let (mut near, mut far) = duplex(2 * MAX_ANSWER);
            far.write_u16(200).await.unwrap();
            far.write_all(&frame::encode_bytes(&vec![0; MAX_ANSWER + 1]).unwrap())
                .await
                .unwrap();
            assert_eq!(exchange(&mut near, path, b"").await.is_ok(), is_read, "{path}");
        }
    }
}
