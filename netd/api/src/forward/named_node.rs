//! Forwards a request to the node that the client names in the header `netd-node`.
//!
//! This lets a client read, for example, any node's status or metrics through its local socket.

use std::time::Duration;

use axum::{extract::Request, response::Response};
use model::api::CallerRole;
use netd_peer::{Caller, NodeCall};

use crate::{
    ApiState,
    http::{answer::Fail, node_ref, repeatable::Repeatable},
};

/// Request header: the id or host name of the node that is to answer.
pub(crate) const NODE_HEADER: &str = "netd-node";

/// The timeout of a client's request with [`NODE_HEADER`].
const CLIENT_TIMEOUT: Duration = Duration::from_secs(15);

/// Forwards a request to the node in its [`NODE_HEADER`].
///
/// `role` is the role that the route requires. `is_text` says that the response is plain text rather than JSON.
pub(crate) async fn pass_on(
    daemon: &ApiState,
    role: CallerRole,
    is_text: bool,
    req: Request,
) -> Result<Response, Fail> {
    let req = Repeatable::read(req).await?;
    let name = req.headers.get(NODE_HEADER).map(|name| name.as_bytes());
    let node = node_ref::find_node(&*daemon.cluster()?, &String::from_utf8_lossy(name.unwrap_or_default()))?;

    let caller: Caller = req.extensions.get().cloned().unwrap_or_default();
    let call = NodeCall::get(daemon, &caller, &req.path).method_and_body(req.method, req.body.to_vec());
    Ok(call.role(role).timeout(CLIENT_TIMEOUT).relay(node, is_text).await?)
}
