//! Forwards a request to the node that the client names in the header `netd-node`.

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

/// Passes a client's request on to the node that its [`NODE_HEADER`] names.
pub(crate) async fn pass_on(d: &ApiState, role: CallerRole, is_text: bool, req: Request) -> Result<Response, Fail> {
    let req = Repeatable::read(req).await?;
    let name = req.headers.get(NODE_HEADER).map(|name| name.as_bytes());
    let node = node_ref::find(&*d.cluster()?, &String::from_utf8_lossy(name.unwrap_or_default()))?;
    let caller: Caller = req.extensions.get().cloned().unwrap_or_default();
    let call = NodeCall::get(d, &caller, &req.path).method_and_body(req.method, req.body.to_vec());
    Ok(call.role(role).timeout(CLIENT_TIMEOUT).relay(node, is_text).await?)
}
