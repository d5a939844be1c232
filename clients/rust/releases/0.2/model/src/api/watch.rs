//! Lines of `GET /v1/watch/RESOURCE`, and the headers of lists.

use crate::{
    ids::Name,
    intent::{Network, Service},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The configuration of a service. Its key in a watch is its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceInfo {
    /// Name of the service.
    pub name: Name,
    /// Configuration of the service, with its virtual addresses and its last change.
    #[serde(flatten)]
    pub service: Service,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub meta: crate::Meta,
}

/// The configuration of a network. Its key in a watch is its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkInfo {
    /// Name of the network.
    pub name: Name,
    /// Configuration and addresses of the network.
    #[serde(flatten)]
    pub network: Network,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub meta: crate::Meta,
    /// User-defined labels.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub labels: BTreeMap<String, String>,
    /// Text that programs keep with it.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub annotations: crate::Annotations,
}
