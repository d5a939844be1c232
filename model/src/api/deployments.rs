//! The managers' record of a stack's last deployment, from which `netctl stack rollback` works.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Name, ServiceSpec};

/// Answer to `GET /v1/stacks/NAME/deployment`: the last deployment that has changed a service of the stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DeploymentRecord {
    /// The parameter `deployment` of its requests. A further request with this number continues it. Null once its
    /// client has closed it.
    pub open_id: Option<u64>,
    /// The services that it has created, changed or removed. Empty if no deployment is recorded.
    pub services: BTreeMap<Name, RecordedChange>,
}

/// What a deployment has done to one service. Both specifications are null if they were too large to record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecordedChange {
    /// The specification before the deployment. Null if the deployment has created the service.
    pub before: Option<ServiceSpec>,
    /// The specification that the deployment has stored. Null if it has removed the service.
    pub after: Option<ServiceSpec>,
    /// Whether the deployment has only stopped the service so far, in order to run its `pre_start`.
    pub is_stopped: bool,
}

/// Answer to `POST /v1/services/NAME/check`, if no host objects.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HostCheck {
    /// Whether a node is still pulling the image. Repeat the request to wait for it.
    pub is_pulling: bool,
}
