//! `POST /v1/nodes/ID/stream`: connects the client to a program's socket on any node.
//!
//! Programs use this to talk to their peers on other nodes through netd's authenticated connections.

use axum::{
    Extension,
    extract::{Path, State},
};
use hyper_util::rt::TokioIo;
use model::Name;
use netd_peer::{Caller, NodeStream, StreamRequest, check_role};
use netd_rpc::node_stream::LocalSocket;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    ApiState,
    http::{
        answer::Fail,
        body::Body,
        node_ref,
        upgrade::{Protocol, Switched, Upgrade},
    },
    pipeline::audit,
};

/// The protocol of such a stream. netd does not interpret its bytes.
pub(crate) struct RawBytes;

impl Protocol for RawBytes {
    const NAME: &str = "netd-stream";
}

/// The far end of a stream.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct OpenStream {
    /// The program listens on `/run/netd/streams/SOCKET.sock`.
    socket: Name,
}

/// Opens the stream, and then copies its bytes in the background for as long as the caller's role suffices.
pub(crate) async fn open(
    State(daemon): State<ApiState>,
    Extension(mut caller): Extension<Caller>,
    Upgrade(upgrade, _): Upgrade<RawBytes>,
    Path(node): Path<String>,
    Body(OpenStream { socket }): Body<OpenStream>,
) -> Result<Switched<RawBytes>, Fail> {
    let member = daemon.cluster()?;
    let to = node_ref::find_node(&member, &node)?;

    caller.request_id = caller.request_id.as_deref().map(audit::truncate);
    let request = StreamRequest {
        from: member.me,
        to,
        socket: LocalSocket::Program(socket),
        caller,
        method: "POST".to_owned(),
        path: format!("/v1/nodes/{to}/stream"),
    };

    check_role(&member.intent(), &request)?;
    let stream = NodeStream::open(&member, &request).await?;

    member.clone().spawn(async move {
        if let Ok(client) = upgrade.await {
            let allowed = || check_role(&member.intent(), &request).is_ok();
            stream.splice(&member, TokioIo::new(client), allowed).await;
        }
    });
    Ok(Switched(RawBytes))
}
