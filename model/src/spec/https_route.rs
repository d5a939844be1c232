//! The way from a public name to a service.

use serde::{Deserialize, Serialize};

/// Where the cluster's proxy sends the requests for one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct HttpsRoute {
    /// Port on which the tasks serve plain HTTP.
    pub port: u16,
    /// Secret with a chain of certificates and their key, as PEM. Default: netd orders a certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
}

impl HttpsRoute {
    pub fn new(port: u16, certificate: Option<String>) -> HttpsRoute {
        HttpsRoute { port, certificate }
    }
}
