//! The configuration's section `[metrics]`.

use std::net::SocketAddr;

use serde::Deserialize;

/// `[metrics]`: where netd serves its Prometheus metrics, and how closely it measures traffic.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MetricsSection {
    /// Address and TCP port that serve `/metrics` to everybody who reaches them. Default: none.
    pub listen: Option<SocketAddr>,
    /// The eBPF data path estimates bytes from one packet in this many. With 0 it counts only drops. Default 100.
    pub sampling: u16,
}

impl Default for MetricsSection {
    fn default() -> Self {
        MetricsSection {
            listen: None,
            sampling: 100,
        }
    }
}
