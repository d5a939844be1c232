//! `POST /v1/nodes/ID/stream`: connects the client to a program's socket on any node.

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
};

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

pub(crate) async fn open(
    State(d): State<ApiState>,
    Extension(mut caller): Extension<Caller>,
    Upgrade(upgrade, _): Upgrade<RawBytes>,
    Path(node): Path<String>,
    Body(OpenStream { socket }): Body<OpenStream>,
) -> Result<Switched<RawBytes>, Fail> {
    let c = d.cluster()?;
    let to = node_ref::find(&c, &node)?;
    caller.request_id = caller.request_id.map(|id| format!("{id:.512}"));
    let request = StreamRequest {
        from: c.me,
        to,
        socket: LocalSocket::Program(socket),
        caller,
        method: "POST".to_owned(),
        path: format!("/v1/nodes/{to}/stream"),
    };
    check_role(&c.intent(), &request)?;
    let stream = NodeStream::open(&c, &request).await?;
    c.clone().spawn(async move {
        if let Ok(client) = upgrade.await {
            let allowed = || check_role(&c.intent(), &request).is_ok();
            stream.splice(&c, TokioIo::new(client), allowed).await;
        }
    });
    Ok(Switched(RawBytes))
}
