//! Requests and answers about join tokens, certificates and keys.

use serde::{Deserialize, Serialize};

/// `POST /v1/cluster/ca/rotate`: replaces the root certificate.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct CaRotate {
    /// New root certificate (PEM) whose key an external signer holds. Default: the managers create a new root.
    pub ca_cert: Option<String>,
}
