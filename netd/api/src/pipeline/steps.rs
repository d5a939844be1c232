//! The steps of every request before its handler, in their order.
//!
//! They share one middleware, because each layer of axum clones all layers below it for each request.

use std::sync::Arc;

use axum::{
    extract::{DefaultBodyLimit, Request, State},
    middleware::Next,
    response::{IntoResponse, Response},
};
use model::{ApiError, Code, api::CallerRole, format};
use netd_peer::CalledByNode;

use super::{condition, guard, version};
use crate::{
    ApiState,
    forward::{
        leader_route::{self, Access, AnsweredBy},
        named_node::{self, NODE_HEADER},
    },
    http::{
        answer::{self, Fail, MAX_BODY},
        parameters,
        signature::Signature,
    },
};

/// What the middleware knows about its route.
pub(crate) struct Steps {
    pub(crate) daemon: ApiState,
    pub(crate) access: Access,
    /// `None` for a route between nodes.
    pub(crate) signature: Option<Signature>,
}

/// The middleware of every route. Runs the steps and the handler under the watchdog, which detects a hang.
pub(crate) async fn run(State(steps): State<Arc<Steps>>, req: Request, next: Next) -> Response {
    netd_liveness::watchdog::watch_task(steps.access.path, run_steps(&steps, req, next)).await
}

async fn run_steps(steps: &Steps, mut req: Request, next: Next) -> Response {
    DefaultBodyLimit::max(MAX_BODY).apply(&mut req);
    let if_permitted = |req| async { steps.check_and_route(req, next).await.into_response() };

    let response = guard::guard(&steps.daemon, steps.access, req, if_permitted).await;
    version::add_headers(answer::text_to_json(response).await)
}

impl Steps {
    /// Validates the headers and parameters of an authorised request, and sends it to the node that answers it.
    async fn check_and_route(&self, req: Request, next: Next) -> Result<Response, Fail> {
        cluster::upgrade::admit_client(|name| req.headers().get(name)?.to_str().ok())?;

        let names_node = req.headers().contains_key(NODE_HEADER);
        let is_node_call = req.extensions().get::<CalledByNode>().is_some();

        // An internal route that each node answers itself is reached only by a `NodeCall`, and needs no routing.
        if is_node_call && !self.access.on_socket && self.access.by == AnsweredBy::Here {
            return Ok(next.run(req).await);
        }

        if names_node || is_node_call {
            self.check_any_node(&req)?;
        }
        if names_node {
            let is_text = self.signature.as_ref().is_some_and(|signature| signature.text);
            return Box::pin(named_node::pass_on(&self.daemon, self.access.role, is_text, req)).await;
        }

        let route = |req| Box::pin(leader_route::route(&self.daemon, self.access, req, next));
        if let Some(signature) = &self.signature {
            if signature.query.is_none() {
                parameters::refuse_any(&req)?;
            }
            if !req.method().is_safe() {
                self.check_hold()?;
                return condition::check(signature.condition.clone(), req, route).await;
            }
        }
        Ok(route(req).await)
    }

    /// Refuses a write to services, data or endpoints on a node that is [on hold](format::is_held), before its handler
    /// can touch a host. The leader judges the administrators' commands; see [`cluster::upgrade::check_hold`].
    fn check_hold(&self) -> Result<(), ApiError> {
        let Some(member) = self.daemon.cluster_now() else {
            return Ok(());
        };
        let Err(refusal) = format::refuse_if_held(&member.intent()) else {
            return Ok(());
        };

        let Access { path, by, role, .. } = self.access;
        if matches!(by, AnsweredBy::Leader(_)) && role == CallerRole::Operate {
            return Err(refusal);
        }
        if path.starts_with("/v1/endpoints/") || path.starts_with("/v1/attachments/") || path.ends_with("/reservations")
        {
            // A runner must try again, as it does while netd is down, instead of giving up its task.
            return Err(ApiError::new(Code::Unavailable, refusal.message, refusal.hint));
        }
        Ok(())
    }

    /// Fails unless the request may be addressed to a particular node.
    ///
    /// A relayed request must not name a node: it would go on as this manager's, and so bypass `worker-access`.
    fn check_any_node(&self, req: &Request) -> Result<(), Fail> {
        if self.signature.as_ref().is_some_and(|signature| signature.any_node) && !leader_route::is_passed_on(req) {
            return Ok(());
        }

        let message = format!("{} {} cannot be sent to another node", req.method(), req.uri().path());
        Err(Fail::new(
            Code::Invalid,
            message,
            format!("send it without the header {NODE_HEADER}"),
        ))
    }
}
