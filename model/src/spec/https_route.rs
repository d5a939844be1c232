//! The way from a public name, or from a path below it, to a service.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::defaults::is_default;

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

/// What the cluster's proxy does with the requests for one name or path. It has either `port` or `redirect`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct HttpsRouteSpec {
    /// Port on which the tasks serve the requests.
    #[serde(skip_serializing_if = "is_default")]
    pub port: Option<u16>,
    /// URL to which the proxy redirects with status 308. It appends the rest of the path, and the query.
    #[serde(skip_serializing_if = "is_default")]
    pub redirect: Option<String>,
    /// Secret with a chain of certificates and their key, as PEM. It serves all routes of the name. Default: netd orders
    /// a certificate.
    #[serde(skip_serializing_if = "is_default")]
    pub certificate: Option<String>,
    /// How netd proves control of the name to the CA. Default: `dns` for a wildcard, else `http`.
    #[serde(skip_serializing_if = "is_default")]
    pub challenge: Option<AcmeChallenge>,
    /// Whether the proxy removes the route's path from the front of each request's path.
    #[serde(skip_serializing_if = "is_default")]
    pub strip_prefix: bool,
    /// Secret with a line `USER:PASSWORD` for each user who may pass. Default: everybody passes.
    #[serde(skip_serializing_if = "is_default")]
    pub password: Option<String>,
    /// Headers that the proxy sets in each response. An empty value removes the header.
    #[serde(skip_serializing_if = "is_default")]
    pub headers: BTreeMap<String, String>,
    /// What the tasks speak on `port`. Default: `http`.
    #[serde(skip_serializing_if = "is_default")]
    pub upstream: Option<UpstreamProtocol>,
}

impl HttpsRouteSpec {
    /// Returns the same route in the older form, or `None` if it uses an option which that form lacks.
    pub fn to_plain(&self) -> Option<HttpsRoute> {
        let plain = HttpsRoute::new(self.port?, self.certificate.clone());
        (HttpsRouteSpec::from(plain.clone()) == *self).then_some(plain)
    }
}

impl From<HttpsRoute> for HttpsRouteSpec {
    fn from(plain: HttpsRoute) -> HttpsRouteSpec {
        HttpsRouteSpec {
            port: Some(plain.port),
            certificate: plain.certificate,
            ..HttpsRouteSpec::default()
        }
    }
}

crate::value_set::value_set! {
    /// The protocol between the proxy and the tasks.
    pub enum UpstreamProtocol {
        /// HTTP/1.1 without TLS.
        Http,
        /// HTTP/2 without TLS, as gRPC servers speak it.
        H2c,
        /// HTTP/1.1 or HTTP/2 over TLS. The proxy accepts any certificate of the tasks.
        Tls,
    }
}

crate::value_set::value_set! {
    /// A way to prove control of a name to an ACME CA.
    pub enum AcmeChallenge {
        /// The proxy answers the CA's request on port 80.
        Http,
        /// A job writes a TXT record. The CA need not reach the cluster.
        Dns,
    }
}
