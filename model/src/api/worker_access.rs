//! The setting `worker-access`: the highest role of a request that comes through a worker.
//!
//! It is the cluster's field `worker_access`. A stored cluster without that field holds it among the managers' secrets.

use serde::{Deserialize, Serialize};

use super::{CallerRole, SettingView};
use crate::{
    ApiError, Code,
    settings::{SettingError, WORKER_ACCESS},
};

/// The key, and the name among the secrets.
pub const KEY: &str = WORKER_ACCESS;
/// The value in a new cluster.
pub const DEFAULT: CallerRole = CallerRole::Read;

const RANGE: &str = "read, operate or administer";

/// `GET /v1/nodes/NODE/access`: what root on a node may do in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeAccess {
    /// Highest role of a request through the node; null: unknown, because no manager could be reached.
    pub role: Option<CallerRole>,
    /// The node's own value, which counts while it is a worker; null: it follows `worker-access`.
    pub own: Option<CallerRole>,
    /// Whether other nodes believe it only about its own tasks.
    pub confined: bool,
}

/// `PUT /v1/nodes/NODE/access`: gives a worker another access than `worker-access`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AccessChange {
    /// The node's own value; null: it follows `worker-access`.
    pub own: Option<CallerRole>,
}

/// The refusal of something that a confined worker cannot do. `hostname` must be quoted for a shell.
pub fn confined(hostname: &str, action: &str) -> ApiError {
    ApiError::new(
        Code::Forbidden,
        format!("the worker {hostname} has the access read, so it cannot {action}"),
        format!("on a manager, if you trust this worker: netctl node update {hostname} --access operate"),
    )
    .because("confined")
}

/// Parses a value as a user types it.
pub fn parse(value: &str) -> Result<CallerRole, SettingError> {
    let role = CallerRole::ALL.into_iter().find(|role| role.name() == value);
    role.ok_or_else(|| SettingError {
        message: format!("{KEY}: \"{value:.80}\" is not {RANGE}"),
        hint: format!("{KEY}={}", DEFAULT.name()),
    })
}

/// Decodes the stored value. If a cluster has stored none, its workers gain no rights.
pub fn from_stored(stored: Option<&[u8]>) -> CallerRole {
    let role = stored.and_then(|bytes| parse(&String::from_utf8_lossy(bytes)).ok());
    role.unwrap_or(CallerRole::Read)
}

/// The row in the table of settings.
pub fn view(value: CallerRole) -> SettingView {
    SettingView {
        key: KEY.to_owned(),
        value: value.name().to_owned(),
        default: DEFAULT.name().to_owned(),
        range: RANGE.to_owned(),
        help: "highest role of a request that comes through a worker".to_owned(),
    }
}
