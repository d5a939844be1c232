//! Single addresses that the log has granted beside blocks. `netd/cluster/src/addresses/mod.rs` explains them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Map, Name, NodeId};

/// The addresses of one network that are in no node's block, and not free.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ledger {
    /// By host offset.
    pub grants: Map<u32, Grant>,
    /// Blocks that their nodes must split into single addresses, with the revision that asked for it.
    pub recalled: BTreeMap<u32, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    pub owner: Owner,
    /// The only node that may use the address.
    pub node: Option<NodeId>,
    /// Revision that gave it to `node`, or began its quarantine.
    pub since: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Owner {
    Vip(Name),
    /// A service, and the slot that the address follows from node to node.
    Fixed(Name, Option<u32>),
    /// A slot borrows it while it stays on the node.
    Task(Name, u32),
    /// An endpoint that is no task borrows it.
    Endpoint,
    /// Nobody, until this log time in ms.
    Quarantine(u64),
}

impl Owner {
    /// The borrower for an endpoint with this service and slot.
    pub fn borrower(task: Option<(Name, u32)>) -> Owner {
        task.map_or(Owner::Endpoint, |(service, slot)| Owner::Task(service, slot))
    }

    pub fn task(&self) -> Option<(&Name, u32)> {
        match self {
            Owner::Fixed(service, Some(slot)) | Owner::Task(service, slot) => Some((service, *slot)),
            _ => None,
        }
    }
}

impl Grant {
    pub fn is_quarantined(&self) -> bool {
        matches!(self.owner, Owner::Quarantine(_))
    }
}

impl Ledger {
    pub fn held_by(&self, node: NodeId) -> impl Iterator<Item = (u32, &Grant)> {
        let held = self.grants.iter().filter(move |(_, grant)| grant.node == Some(node));
        held.map(|(offset, grant)| (*offset, grant))
    }
}
