//! API responses about *guards*, which are whatever narrows access: an allow list, a password, a mode of policy.

use serde::{Deserialize, Serialize};

use crate::{Name, api::ChangeAnswer};

/// Answer to the creation, change, rollback or removal of a service. It extends `ChangeAnswer`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceAnswer {
    /// Revision that contains the change. `GET /v1/convergence` tells when all nodes have applied it.
    pub revision: u64,
    /// Message for the user.
    pub message: String,
    /// Names the guards that the change lifts. Show them to the user.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl From<ServiceAnswer> for ChangeAnswer {
    fn from(ServiceAnswer { revision, message, .. }: ServiceAnswer) -> ChangeAnswer {
        ChangeAnswer { revision, message }
    }
}

/// A guard that a node has not applied.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MissingGuard {
    /// Its name for the user, such as `the allow list of web (192.0.2.0/24)`.
    pub guard: String,
    /// The object that has it. If a port or a route has moved, also the service that had that before.
    pub owners: Vec<GuardOwner>,
}

/// The object to which a guard belongs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum GuardOwner {
    /// A service.
    Service(Name),
    /// A network.
    Network(Name),
    /// A rule of `netctl policy allow`, as text.
    Rule(String),
    /// The key of a setting of the cluster.
    Setting(String),
}
