//! API responses with the status of HTTPS routes.
//!
//! A *route* leads from a public host name to a service. The *proxy* is the service that terminates TLS for all
//! routes. The cluster's leader *orders* certificates from an ACME CA, unless the user supplies one.

use serde::{Deserialize, Serialize};

use crate::{
    Name,
    https::RouteKey,
    problem::{Cause, Problem},
    reasons::problem_lines::optional_line,
    spec::HttpsRouteSpec,
};

/// A route. `GET /v1/https` returns a list of these. Times are in seconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HttpsView {
    /// The name, such as `shop.example.com`.
    pub name: String,
    /// The prefix of the paths that the route is for, such as `/api`; empty: all paths.
    #[serde(default)]
    pub path: String,
    /// The service behind it.
    pub service: Name,
    /// Port of the tasks; 0 for a redirect.
    pub port: u16,
    /// The route with all options, and a password that it inherits.
    #[serde(default)]
    pub spec: HttpsRouteSpec,
    /// The secret with the user's own certificate; null: netd orders one.
    pub certificate: Option<String>,
    /// Whether every ready task of the proxy has loaded this route and a valid certificate.
    pub served: bool,
    /// Start of the certificate; null: there is none.
    pub issued_at: Option<u64>,
    /// End of the certificate.
    pub expires_at: Option<u64>,
    /// When the leader orders next, or began the order that is under way.
    pub next_order_at: Option<u64>,
    /// Whether the last order has failed, and no other has begun.
    pub order_failed: bool,
    /// What is wrong, with a hint.
    #[serde(default, with = "optional_line")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub problem: Option<Problem>,
    /// What may trouble some clients, with a hint. It does not fail `netctl status`.
    #[serde(default)]
    pub warning: Option<String>,
    /// Whether its own or an inherited allow list keeps some clients out.
    #[serde(default)]
    pub has_allow_list: bool,
    /// Its recent requests; null: no node of the proxy has reported any figures.
    #[serde(default)]
    pub traffic: Option<super::RouteTraffic>,
}

impl HttpsView {
    /// Returns the route's name and path.
    pub fn key(&self) -> RouteKey {
        RouteKey {
            name: self.name.clone(),
            path: self.path.clone(),
        }
    }

    /// Returns a warning if the route fails many of its requests.
    pub fn warn_of_failed_requests(&self) -> Option<Problem> {
        let traffic = self.traffic.as_ref()?;
        let message = format!(
            "{} % of its {} requests in the last {} minutes have failed with a status of 5xx",
            traffic.high_failure_percentage()?,
            traffic.requests,
            traffic.window_secs / 60
        );
        let problem = Problem::new(message, format!("netctl service logs {}", self.service));
        Some(problem.caused_by(Cause::Tasks).into_warning())
    }
}

/// Answer to `GET /v1/https/proxy`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ProxyView {
    /// The newest revision whose routes all ready tasks of the proxy have loaded.
    pub revision: u64,
}
