//! API types for the requests that the HTTPS proxy has answered: figures for each route, and the access log.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{NodeId, api::LogPosition};

/// The recent requests for one route, summed over all tasks of the proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RouteTraffic {
    /// The figures cover the requests that ended within this many seconds.
    pub window_secs: u64,
    /// Number of requests.
    pub requests: u64,
    /// Number of requests by the class of their status, from `1xx` to `5xx`.
    pub statuses: BTreeMap<String, u64>,
    /// Median time until the end of the response, in microseconds, estimated from a histogram; null: no request.
    pub p50_us: Option<u64>,
    /// The 95th percentile of that time.
    pub p95_us: Option<u64>,
    /// The 99th percentile of that time.
    pub p99_us: Option<u64>,
    /// Whether the route answers only with status 502 now. Its `problem` says why.
    pub failing: bool,
    /// Host names of the proxy's nodes whose requests are missing from these figures.
    pub missing_nodes: Vec<String>,
}

/// `POST /v1/https/logs`: the access log of all proxies, one piece at a time. The answer is an `AccessLog`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct AccessLogRequest {
    /// Return only the requests for this `NAME`, or for this `NAME/PATH` and the paths below it.
    pub name: Option<String>,
    /// Return only the requests with a status of 500 or more.
    pub errors: bool,
    /// Begin with this many of the last matching requests of each node. Ignored for a node that `after` names.
    pub tail: Option<u64>,
    /// Return only requests that ended at this time or later, in milliseconds since 1970 by each node's clock.
    pub since_ms: Option<u64>,
    /// `after` of the previous answer: return only what follows it. Empty in the first request.
    pub after: BTreeMap<NodeId, LogPosition>,
}

/// A piece of the access log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AccessLog {
    /// The requests of this piece, the oldest first.
    pub requests: Vec<AccessRecord>,
    /// Position to send as `after` in the next request.
    pub after: BTreeMap<NodeId, LogPosition>,
    /// Whether more is available already.
    pub more: bool,
    /// Nodes whose logs cannot be read, each with the reason.
    pub problems: Vec<String>,
}

/// A request that the proxy has answered. The client chooses `method`, `host`, `path` and `user_agent`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AccessRecord {
    /// End of the response, in milliseconds since 1970 by the node's clock.
    pub at_ms: u64,
    /// Host name of the node whose proxy answered.
    pub hostname: String,
    /// The route that matched, as `NAME` or `NAME/PATH`; null: none did.
    pub route: Option<String>,
    /// The client's address. Behind a trusted proxy, it is the address which that proxy reports.
    pub client: String,
    /// Version of HTTP, such as `HTTP/2.0`.
    pub protocol: String,
    /// Method, such as `GET`.
    pub method: String,
    /// The header `Host`.
    pub host: String,
    /// The path as the client sent it, without the query, and cut after 1024 bytes.
    pub path: String,
    /// Status of the response; 0 or 499: the client left before it began.
    pub status: u16,
    /// Size of the request's body.
    pub bytes_in: u64,
    /// Size of the response's body.
    pub bytes_out: u64,
    /// Time from the start of the request to the end of the response, in microseconds.
    pub duration_us: u64,
    /// The header `User-Agent`, cut after 256 bytes.
    pub user_agent: String,
    /// Why the proxy has answered with an error of its own; null: it has not.
    pub error: Option<String>,
}

impl RouteTraffic {
    /// Returns the percentage of requests with a status of 5xx, if the route fails at least one request in ten.
    pub fn high_failure_percentage(&self) -> Option<u64> {
        /// Fewer failures may be a few clients that have met one restart.
        const MIN_FAILURES: u64 = 10;
        const MIN_PERCENTAGE: u64 = 10;

        let failures = *self.statuses.get("5xx")?;
        let percentage = failures.saturating_mul(100).checked_div(self.requests)?;
        (failures >= MIN_FAILURES && percentage >= MIN_PERCENTAGE).then_some(percentage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_fails_often_from_ten_requests_and_ten_percent() {
        for (failures, requests, expected) in [
            (0, 0, None),
            (9, 9, None),
            (10, 101, None),
            (10, 100, Some(10)),
            (400, 1000, Some(40)),
        ] {
            let traffic = RouteTraffic {
                requests,
                statuses: [("5xx".to_owned(), failures)].into(),
                ..RouteTraffic::default()
            };
            assert_eq!(traffic.high_failure_percentage(), expected, "{failures} of {requests}");
        }
    }
}
