//! Carries one request to netd's API over a stream between nodes. `NodeCall` is the client.
//!
//! The stream's opening message names the method and the path. A frame with the request's body follows. The
//! response is the HTTP status in two bytes, and a frame with its body. No headers are sent.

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
/// The largest body of a response, in bytes.
const MAX_RESPONSE: usize = 8 << 20;
/// The limit for `/v1/status`, which lists every backend of the cluster.
const MAX_STATUS_RESPONSE: usize = 64 << 20;
/// The capacity of the in-memory pipe between the stream and the router.
const PIPE_BYTES: usize = 64 << 10;
/// Ends a call whose client neither reads nor closes the stream.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The extension that marks a request which arrived over a stream.
#[derive(Clone, Copy)]
pub struct CalledByNode;

/// Starts serving one request on this node, and returns the client's end of the stream.
///
/// The caller's role is capped at `role`, since the nodes on the way have authorised no more than that.
pub(super) fn connect(member: &ClusterMember, role: CallerRole, request: &StreamRequest) -> DuplexStream {
    let (client, server) = duplex(PIPE_BYTES);
    let mut request = request.clone();
    request.caller = Caller {
        role: request.caller.role.min(Some(role)),
        node: Some(request.from),
        ..request.caller
    };
    tokio::spawn(timeout(CALL_TIMEOUT, serve_request(member.router(), request, server)));
    client
}

async fn serve_request(router: Router, opening: StreamRequest, mut io: DuplexStream) -> io::Result<()> {
    let body = frame::read_bytes(&mut io, MAX_BODY).await?;
    let limit = response_limit(&opening.path);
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
        // The client sends nothing more, so this read ends when it hangs up. Cancel the handler then, or the quota
        // of streams would not bound the running handlers.
        _ = io.read_u8() => return Ok(()),
    };

    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, limit).await.map_err(io::Error::other)?;
    io.write_u16(head.status.as_u16()).await?;
    io.write_all(&frame::encode_bytes(&body)?).await
}

/// Sends the request's `body` on an open stream. Returns the status and the body of the response.
pub(crate) async fn exchange(io: &mut impl Duplex, path: &str, body: &[u8]) -> io::Result<(u16, Vec<u8>)> {
    frame::send(io, &frame::encode_bytes(body)?).await?;
    Ok((io.read_u16().await?, frame::read_bytes(io, response_limit(path)).await?))
}

fn response_limit(path: &str) -> usize {
    match path.split('?').next() {
        Some("/v1/status") => MAX_STATUS_RESPONSE,
        _ => MAX_RESPONSE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_status_may_exceed_the_usual_length() {
        for (path, is_read) in [("/v1/status", true), ("/v1/flows/local", false)] {
            let (mut client, mut server) = duplex(2 * MAX_RESPONSE);
            server.write_u16(200).await.unwrap();
            server
                .write_all(&frame::encode_bytes(&vec![0; MAX_RESPONSE + 1]).unwrap())
                .await
                .unwrap();
            assert_eq!(exchange(&mut client, path, b"").await.is_ok(), is_read, "{path}");
        }
    }
}
