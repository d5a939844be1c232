//! Authorises, audits and serves the streams that other nodes open.

use std::sync::Arc;

use axum::http::StatusCode;
use model::{ApiError, Code, api::CallerRole};
use netd_agent::gossip::IncomingStream;
use netd_identity::{PeerId, admit_manager, admit_node};
use netd_lifecycle::{AuditFile, ClusterMember};
use netd_peer::{NodeStream, StreamRequest, check_role, is_live_member};
use netd_rpc::{
    frame,
    node_stream::{LocalSocket, StreamAnswer},
};
use tokio::task::JoinSet;

use crate::{ApiState, forward::worker_access, pipeline::audit::AuditEntry};

/// Open streams and those that wait for their answer. netd closes any more.
const MAX_CONNECTIONS: usize = 1024;

/// Serves the streams of every cluster that this node enters. Runs until it is dropped.
pub async fn serve_streams(d: ApiState) {
    d.while_member(|c| accept(&d, c)).await;
}

async fn accept(d: &ApiState, c: Arc<ClusterMember>) {
    let (mut incoming, mut open) = (c.gossip.incoming_streams(), JoinSet::new());
    while let Some(stream) = incoming.recv().await {
        while open.try_join_next().is_some() {}
        if open.len() < MAX_CONNECTIONS {
            open.spawn(serve(d.clone(), c.clone(), stream));
        }
    }
}

async fn serve(d: ApiState, c: Arc<ClusterMember>, incoming: IncomingStream) -> std::io::Result<()> {
    let IncomingStream {
        peer,
        request,
        mut connection,
    } = incoming;
    match open_audited(&d, &c, &peer, &request).await {
        Ok((request, stream)) => {
            frame::write(&mut connection, &StreamAnswer::Ok(())).await?;
            let allowed = || is_live_member(&c, &peer) && authorise(&c, &peer, &request).is_ok();
            stream.splice(&c, connection, allowed).await;
            Ok(())
        }
        Err(e) => frame::write(&mut connection, &StreamAnswer::Err(e)).await,
    }
}

async fn open_audited(
    d: &ApiState,
    c: &ClusterMember,
    peer: &PeerId,
    json: &[u8],
) -> Result<(StreamRequest, NodeStream), ApiError> {
    let mut request: StreamRequest = serde_json::from_slice(json).map_err(|e| {
        let message = format!("{} does not understand the request for a stream: {e}", c.hostname);
        ApiError::new(Code::Unsupported, message, format!("upgrade netd on {}", c.hostname))
    })?;
    let from_worker = admit_manager(&c.intent(), peer).is_err();
    // A manager's word for the origin counts on the last hop only.
    if from_worker || request.to != c.me {
        request.from = peer.node;
    }
    request.caller.node = Some(request.from);
    // Every value of `worker-access` allows reads, so they need no majority.
    let reads = matches!(request.socket, LocalSocket::Api(CallerRole::Read));
    let settled = if from_worker && !reads {
        worker_access::confirm(c).await
    } else {
        Ok(())
    };
    let to_program = matches!(request.socket, LocalSocket::Program(_));
    if to_program && (from_worker || request.to != c.me) {
        request.caller.role = request.caller.role.min(worker_access::local_cap(c, peer.node));
    }
    let (file, opened) = match settled.and_then(|()| authorise(c, peer, &request)) {
        // The route's guard audits a call on its last node.
        Ok(()) if reads || (matches!(request.socket, LocalSocket::Api(_)) && request.to == c.me) => {
            let stream = NodeStream::open(c, &request).await?;
            return Ok((request, stream));
        }
        Ok(()) if to_program => (AuditFile::Streams, NodeStream::open(c, &request).await),
        Ok(()) => (AuditFile::Changes, NodeStream::open(c, &request).await),
        Err(e) => (AuditFile::Denied, Err(e)),
    };
    let entry = AuditEntry::of(&d.audit, file, &request.caller, &request.method, &request.path);
    let status = opened
        .as_ref()
        .map_or_else(|e| e.code.http(), |_| StatusCode::SWITCHING_PROTOCOLS.as_u16());
    entry.write(status).await;
    Ok((request, opened?))
}

fn authorise(c: &ClusterMember, peer: &PeerId, request: &StreamRequest) -> Result<(), ApiError> {
    let intent = c.intent();
    admit_node(&intent, peer)?;
    if request.to != c.me || admit_manager(&intent, peer).is_err() {
        let mut needs = request.socket.role(intent.nodes.get(&request.to));
        if let (LocalSocket::Program(_), Some(granted)) = (&request.socket, request.caller.role) {
            // The last node may have relied on this role.
            needs = needs.max(granted);
        }
        worker_access::check(c, Some(peer.node), needs)?;
    }
    check_role(&intent, request)
}
