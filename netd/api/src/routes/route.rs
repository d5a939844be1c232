//! One row of the table of routes.

use axum::{
    extract::DefaultBodyLimit,
    handler::Handler,
    http::Method,
    routing::{MethodFilter, MethodRouter, on},
};
use model::api::CallerRole;

use crate::{
    ApiState,
    forward::leader_route::{Access, AnsweredBy},
    http::signature::{Described, Signature},
};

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
    let (method, path) = request.split_once(' ').expect("a method and a pattern");
    let method: Method = method.parse().expect("a method");
    Route {
        handler: on(
            MethodFilter::try_from(method.clone()).expect("a standard method"),
            handler,
        ),
        method,
        access: Access {
            path,
            by,
            role,
            on_socket: true,
        },
        summary,
        signature: H::signature(),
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
