//! Authorises, audits and serves the streams that other nodes open.
//!
//! A stream is a byte connection to a local socket: that of the API, of a runner, a task or another program. A
//! worker's stream passes through a manager, which enforces `worker-access`, the cap on the role of a worker's
//! clients. So this node is either the stream's destination or that intermediate hop.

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

/// The most streams that are open or being opened. netd closes any more.
const MAX_CONNECTIONS: usize = 1024;

/// Serves the streams of every cluster that this node enters. Runs until it is dropped.
pub async fn serve_streams(daemon: ApiState) {
    daemon.while_member(|member| accept_streams(&daemon, member)).await;
}

async fn accept_streams(daemon: &ApiState, member: Arc<ClusterMember>) {
    let mut incoming = member.gossip.incoming_streams();
    let mut open = JoinSet::new();
    while let Some(stream) = incoming.recv().await {
        while open.try_join_next().is_some() {}
        if open.len() < MAX_CONNECTIONS {
            open.spawn(netd_support::sync::boxed(serve_stream(
                daemon.clone(),
                member.clone(),
                stream,
            )));
        }
    }
}

/// Opens the requested stream, and copies its bytes for as long as the peer stays authorised.
async fn serve_stream(daemon: ApiState, member: Arc<ClusterMember>, incoming: IncomingStream) -> std::io::Result<()> {
    let IncomingStream {
        peer,
        request,
        mut connection,
    } = incoming;
    match open_audited(&daemon, &member, &peer, &request).await {
        Ok((request, stream)) => {
            frame::write(&mut connection, &StreamAnswer::Ok(())).await?;
            let allowed = || is_live_member(&member, &peer) && authorise(&member, &peer, &request).is_ok();
            stream.splice(&member, connection, allowed).await;
            Ok(())
        }
        Err(e) => frame::write(&mut connection, &StreamAnswer::Err(e)).await,
    }
}

/// Parses and authorises a request for a stream, opens the stream, and records the outcome in the audit log.
async fn open_audited(
    daemon: &ApiState,
    member: &ClusterMember,
    peer: &PeerId,
    json: &[u8],
) -> Result<(StreamRequest, NodeStream), ApiError> {
    let mut request: StreamRequest = serde_json::from_slice(json).map_err(|e| {
        let message = format!("{} does not understand the request for a stream: {e}", member.hostname);
        ApiError::new(
            Code::Unsupported,
            message,
            format!("upgrade netd on {}", member.hostname),
        )
    })?;

    let from_worker = admit_manager(&member.intent(), peer).is_err();
    // Only a manager is trusted to name another node as the origin, and only on the last hop.
    let trusts_peer = !from_worker && request.to == member.me;
    if !trusts_peer {
        request.from = peer.node;
    }
    request.caller.node = Some(request.from);

    // Before a worker's cap is applied, a majority confirms that it is current. Every cap allows reads.
    let is_read = matches!(request.socket, LocalSocket::Api(CallerRole::Read));
    let settled = if from_worker && !is_read {
        worker_access::confirm(member).await
    } else {
        Ok(())
    };

    // A program is told the caller's role, and a worker could claim any. So limit it to that worker's cap.
    let to_program = matches!(request.socket, LocalSocket::Program(_));
    if to_program && !trusts_peer {
        request.caller.role = request.caller.role.min(worker_access::local_cap(member, peer.node));
    }

    let authorised = settled.and_then(|()| authorise(member, peer, &request));

    // Reads need no entry. A call of this node's API gets one from the guard of its route.
    let to_own_api = matches!(request.socket, LocalSocket::Api(_)) && request.to == member.me;
    if authorised.is_ok() && (is_read || to_own_api) {
        let stream = NodeStream::open(member, &request).await?;
        return Ok((request, stream));
    }

    let to_task_port = matches!(request.socket, LocalSocket::TaskPort(_));
    let (file, opened) = match authorised {
        Ok(()) if to_program || to_task_port => (AuditFile::Streams, NodeStream::open(member, &request).await),
        Ok(()) => (AuditFile::Changes, NodeStream::open(member, &request).await),
        Err(e) => (AuditFile::Denied, Err(e)),
    };

    let entry = AuditEntry::of(&daemon.audit, file, &request.caller, &request.method, &request.path);
    let status = opened
        .as_ref()
        .map_or_else(|e| e.code.http(), |_| StatusCode::SWITCHING_PROTOCOLS.as_u16());
    entry.write(status).await;
    Ok((request, opened?))
}

/// Checks that `peer` is a member, and that both it and the client behind it may use the requested socket.
fn authorise(member: &ClusterMember, peer: &PeerId, request: &StreamRequest) -> Result<(), ApiError> {
    let intent = member.intent();
    admit_node(&intent, peer)?;

    // A manager that delivers a stream to its destination has applied `worker-access` already, where needed.
    let is_delivered_by_manager = request.to == member.me && admit_manager(&intent, peer).is_ok();
    if !is_delivered_by_manager {
        let mut needs = request.socket.role(intent.nodes.get(&request.to));
        if let (LocalSocket::Program(_), Some(granted)) = (&request.socket, request.caller.role) {
            // The destination is told this role and may rely on it, so the stream must end if the cap falls below it.
            needs = needs.max(granted);
        }
        worker_access::check(member, Some(peer.node), needs)?;
    }
    check_role(&intent, request)
}
