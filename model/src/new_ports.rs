//! Published ports that are not open yet.

use serde::{Deserialize, Serialize};

use crate::PortRange;

/// The ports of one service that stay closed until the nodes have their policy.
///
/// The node of a calling task enforces the policy of a published port. So a port that opened sooner would admit the
/// denied tasks of a slower node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewPorts {
    /// The revision that published the newest of them.
    pub revision: u64,
    /// Their places on the nodes.
    pub ports: Vec<PortRange>,
}
