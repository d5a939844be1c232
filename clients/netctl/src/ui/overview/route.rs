//! The overview's entry for an HTTPS route. It leaves out the route's headers and the names of its secrets.

use model::{
    Name,
    api::{HttpsView, RouteTraffic, Status},
    https::{PROXY, warn_of_single_proxy},
    reasons::problem_lines,
};
use serde::Serialize;

use super::problem::Remark;

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Route {
    /// `NAME` or `NAME/PATH`.
    pub name: String,
    pub service: Name,
    pub port: u16,
    /// The URL to which it redirects, in place of a port.
    pub redirect: Option<String>,
    pub has_password: bool,
    pub served: bool,
    /// The end of its certificate, in seconds since 1970.
    pub expires_at: Option<u64>,
    pub traffic: Option<RouteTraffic>,
    /// Whether it answers only 502.
    pub failing: bool,
    pub problem: Option<Remark>,
    /// What may trouble some clients. It does not count as a problem.
    pub warning: Option<Remark>,
}

/// Warns if the cluster has several nodes, and only one runs the proxy.
pub(super) fn find_single_proxy(status: &Status) -> Option<Remark> {
    let proxy = status.services.iter().find(|view| view.name.as_str() == PROXY)?;
    let host = &proxy.backends.first()?.hostname;
    (proxy.wanted == 1 && status.nodes.len() > 1).then(|| Remark::new(&warn_of_single_proxy(host)))
}

impl Route {
    pub(super) fn new(view: &HttpsView) -> Route {
        // Its failed requests show at its service too, so the other warning goes first here.
        let warning = view.warning.as_deref().map(problem_lines::decode_line);
        let warning = warning.or_else(|| view.warn_of_failed_requests());
        Route {
            name: view.key().to_string(),
            service: view.service.clone(),
            port: view.port,
            redirect: view.spec.redirect.clone(),
            has_password: view.spec.password.is_some(),
            served: view.served,
            expires_at: view.expires_at,
            traffic: view.traffic.clone(),
            failing: view.traffic.as_ref().is_some_and(|traffic| traffic.failing),
            problem: view.problem.as_ref().map(Remark::new),
            warning: warning.as_ref().map(Remark::new),
        }
    }
}
