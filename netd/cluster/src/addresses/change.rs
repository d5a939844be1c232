//! The changes of a ledger, as the log stores them.

use std::collections::{BTreeMap, BTreeSet};

use model::{Name, NodeId};
use serde::{Deserialize, Serialize};

/// Offsets that a node uses, each with its task's service and slot.
pub type InUse = BTreeMap<u32, Option<(Name, u32)>>;

/// Each of these gives the network a ledger if it has none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressChange {
    Open,
    /// Asks the nodes that have these blocks to split them.
    Recall(BTreeSet<u32>),
    /// Ends the quarantines that began up to this revision, which all living nodes have applied.
    EndQuarantine(u64),
    /// A node's own request.
    Request(NodeId, AddressRequest),
    /// The leader's request in the name of a dead node. It has no effect if the node is up again.
    Reclaim(NodeId, AddressRequest),
    /// Gives the VIP at one offset another. It has no effect unless netd has chosen that VIP, and `to` is free. Since 0.4.
    MoveVip {
        from: u32,
        to: u32,
    },
}

/// `Split` and `Return` name the revision that they answer, so a late copy cannot undo a later grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressRequest {
    Take(Want),
    /// Gives up a recalled block, and borrows those of its addresses that are in use.
    Split {
        block: u32,
        recalled: u64,
        in_use: InUse,
    },
    /// Offsets, each with the `since` of its grant.
    Return(BTreeMap<u32, u64>),
}

/// The address that a new endpoint needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Want {
    /// One for this service and slot.
    Task(Name, u32),
    Any,
    /// This offset.
    At(u32),
}
