//! The commands that change a network's ledger, as the Raft log stores them.
//!
//! The *ledger* records the owners of single addresses, each named by its *offset* in the network. The other
//! addresses are free, or lie in *blocks* that nodes manage by themselves. A *revision* is an index in the log.
//!
//! The encoding is positional, so variants and fields must keep their order.

use std::collections::{BTreeMap, BTreeSet};

use model::{Name, NodeId};
use serde::{Deserialize, Serialize};

/// The offsets that a node uses, each with its task's service and slot, or `None` for an endpoint of no task.
pub type InUse = BTreeMap<u32, Option<(Name, u32)>>;

/// A change of one network's ledger. Every change first creates the ledger if the network has none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressChange {
    /// Only creates the ledger.
    Open,
    /// Asks the nodes that have these blocks to split them.
    Recall(BTreeSet<u32>),
    /// Ends the quarantines that began up to this revision, which all living nodes have applied.
    EndQuarantine(u64),
    /// A node's own request.
    Request(NodeId, AddressRequest),
    /// The leader's request in the name of a dead node. It has no effect if the node is up again.
    Reclaim(NodeId, AddressRequest),
    /// Moves a VIP to another offset. It has no effect unless netd has chosen that VIP, and `to` is free.
    MoveVip { from: u32, to: u32 },
}

/// A node's request to get or give up addresses.
///
/// `Split` and `Return` name the revision that they answer, so a late copy cannot undo a later grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressRequest {
    /// Asks for an address. While the network has room, the node may get a whole block instead.
    Take(Want),
    /// Gives up a recalled block, and borrows those of its addresses that are in use.
    Split {
        block: u32,
        /// The revision at which the block was recalled.
        recalled: u64,
        in_use: InUse,
    },
    /// Gives up single addresses. Maps each offset to the revision at which it was granted.
    Return(BTreeMap<u32, u64>),
}

/// The address that a new endpoint needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Want {
    /// An address for the task of this service and slot.
    Task(Name, u32),
    /// Any address, for an endpoint that belongs to no task.
    Any,
    /// The address at this offset, which a user has asked for.
    At(u32),
}
