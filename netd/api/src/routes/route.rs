//! One row of the route table, from which both the router and the OpenAPI document are built.

use std::sync::Arc;

use axum::{
    extract::{DefaultBodyLimit, Request, State},
    handler::Handler,
    http::Method,
    response::Response,
    routing::{MethodFilter, MethodRouter, on},
};
use futures_util::future::BoxFuture;
use model::api::CallerRole;

use crate::{
    ApiState,
    forward::leader_route::{Access, AnsweredBy},
    http::signature::{Described, Signature},
};

/// A handler whose arguments and result no longer show in its type.
type ErasedHandler = Arc<dyn Fn(Request, ApiState) -> BoxFuture<'static, Response> + Send + Sync>;

/// A public route: its handler, who may call it, and how it is documented.
pub(crate) struct Route {
    pub(crate) method: Method,
    pub(crate) access: Access,
    /// One line for the reference.
    pub(crate) summary: &'static str,
    pub(crate) signature: Signature,
    pub(crate) handler: MethodRouter<ApiState>,
}

/// Declares a route of the socket. `request` is a method and a pattern, such as `GET /v1/tasks/{id}`.
pub(crate) fn route<H, T, A>(
    request: &'static str,
    by: AnsweredBy,
    role: CallerRole,
    handler: H,
    summary: &'static str,
) -> Route
where
    H: Handler<T, ApiState> + Described<A>,
    T: 'static,
{
    // axum instantiates its service wrappers for each type of handler. With one type for all routes, they compile
    // once, which saves about a sixth of this package's build time.
    let erased: ErasedHandler = Arc::new(move |request, state| Box::pin(handler.clone().call(request, state)));
    build_route(request, by, role, erased, summary, H::signature())
}

/// The non-generic part of [`route`].
fn build_route(
    request: &'static str,
    by: AnsweredBy,
    role: CallerRole,
    erased: ErasedHandler,
    summary: &'static str,
    signature: Signature,
) -> Route {
    let (method, path) = request.split_once(' ').expect("a method and a pattern");
    let method: Method = method.parse().expect("a method");
    let filter = MethodFilter::try_from(method.clone()).expect("a standard method");
    let handler = move |State(state): State<ApiState>, request: Request| erased(request, state);

    Route {
        handler: on(filter, handler),
        method,
        access: Access {
            path,
            by,
            role,
            on_socket: true,
        },
        summary,
        signature,
    }
}

impl Route {
    /// Offers a route about this node to the clients of every node. Its answer must be one JSON value.
    pub(crate) fn on_any_node(mut self) -> Route {
        self.signature.any_node = true;
        self
    }

    /// Replaces the usual limit of the body.
    pub(crate) fn body_limit(mut self, bytes: usize) -> Route {
        self.handler = self.handler.layer(DefaultBodyLimit::max(bytes));
        self
    }
}
