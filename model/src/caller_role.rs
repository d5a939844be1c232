//! Rights on the socket.

use serde::{Deserialize, Serialize};

/// The rights of a caller. Each role includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum CallerRole {
    /// Lists, inspects and watches.
    Read,
    /// Also changes services, networks, endpoints and tasks.
    Operate,
    /// Also changes nodes and the cluster, and reads tokens and keys.
    Administer,
}

impl CallerRole {
    /// In ascending order.
    pub const ALL: [CallerRole; 3] = [CallerRole::Read, CallerRole::Operate, CallerRole::Administer];

    /// The name in JSON, settings and messages.
    pub const fn name(self) -> &'static str {
        match self {
            CallerRole::Read => "read",
            CallerRole::Operate => "operate",
            CallerRole::Administer => "administer",
        }
    }
}
