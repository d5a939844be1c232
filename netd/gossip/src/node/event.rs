//! The inputs and outputs of [`GossipNode`](super::GossipNode), which does no I/O itself.
//!
//! The daemon reports what happens as a [`GossipEvent`], and performs the returned [`GossipAction`]s in order.
//! A *comparison* is one round of anti-entropy with a peer over TCP. The *view* is the copy of members and rows
//! on disk, from which a restarted daemon resumes.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use model::{ids::NodeId, intent::Intent};

use super::{counters::Counters, saved_view::SavedView};
use crate::{
    facts::Facts,
    membership::{Member, PingLimits, PingOutcome},
    rows::RowRejected,
    verdict::Findings,
};

/// An input to the gossip state machine.
#[derive(Debug, Clone)]
pub enum GossipEvent<'a> {
    /// Runs the timers that are due, then sends and publishes. Follows each batch of other inputs.
    Tick,
    /// The unsealed content of a datagram.
    Datagram(&'a [u8]),
    /// A datagram arrived that none of the gossip keys decrypts.
    DatagramRefused,
    /// This node refused a connection from a stranger or a removed node.
    ConnectionRefused,
    /// A new version of the cluster's desired state, from the Raft log.
    Intent(Arc<Intent>),
    /// Answers [`GossipAction::Ping`].
    Pinged { node: NodeId, outcome: PingOutcome },
    /// Whether these peers answer probes through WireGuard.
    Probed(&'a BTreeMap<NodeId, bool>),
    /// Replaces the findings of [`crate::verdict::Judge`].
    Judged(&'a Findings),
    /// Further addresses at which to look for other nodes.
    Seeds(&'a [SocketAddr]),
    /// Answers [`GossipAction::ListConnections`].
    Connections {
        /// Nodes to which an unused connection is open.
        idle: &'a [NodeId],
        /// The number of [`GossipAction::Compare`] that still run.
        busy: usize,
    },
    /// This node opened a connection for a comparison, and `node` answered.
    Connected { addr: SocketAddr, node: NodeId },
    /// A comparison that this node started has ended.
    Compared { ok: bool },
    /// This node's gossip address has changed.
    Moved(SocketAddr),
    /// This node leaves the cluster for good.
    Leave,
    /// Publishes changed facts without waiting for a tick.
    PublishNow,
    /// Saves a changed view without waiting for its timer.
    SaveNow,
    /// The last [`GossipAction::SaveView`] has failed, and should be repeated.
    SaveFailed,
}

/// Work for the caller. Each address may be a [`crate::nat::tunnel_address`] in place of a real one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GossipAction {
    /// Must reach the disk before any later action or input. Otherwise a restart could reuse a version that peers hold.
    SaveCounters(Counters),
    /// Write the view to disk, and report a failure with [`GossipEvent::SaveFailed`].
    SaveView(SavedView),
    /// Remove the view from disk, because this node leaves the cluster.
    DeleteView,
    /// Hand the new rows and health to the rest of the daemon.
    Publish(Arc<Facts>),
    /// Seal `plain` and send it as a datagram.
    Send {
        to: SocketAddr,
        plain: Vec<u8>,
    },
    /// Ping over TCP. The node is not pinged again until [`GossipEvent::Pinged`] reports the outcome.
    Ping {
        node: NodeId,
        addr: SocketAddr,
        limits: PingLimits,
    },
    /// A comparison is due. Answer with [`GossipEvent::Connections`], which decides the partner.
    ListConnections,
    /// Run a comparison. `node` is the node that must answer; it is `None` for a seed.
    Compare {
        node: Option<NodeId>,
        addr: SocketAddr,
    },
    /// The datagrams before this action announce that this node leaves.
    Left,
    Log(GossipLog),
}

/// An event for the daemon's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GossipLog {
    MemberUp(Member),
    /// New connections begin to avoid the member.
    MemberSuspected(NodeId),
    /// SWIM declared the member dead. A ping has yet to confirm that.
    MemberSilent(NodeId),
    /// Other nodes declared this one dead, so it took a new generation.
    Rejoined,
    RowRefused {
        owner: NodeId,
        error: RowRejected,
    },
}

/// Counters since the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GossipStats {
    /// Datagrams accepted.
    pub received: u64,
    /// Datagrams sent.
    pub sent: u64,
    /// Datagrams that failed to decrypt or parse.
    pub refused: u64,
    /// Rows rejected as forged, malformed or from non-members.
    pub rows_refused: u64,
    /// Updates dropped because a peer's queue was full. Comparisons deliver them later.
    pub news_dropped: u64,
    /// Successful comparisons.
    pub syncs: u64,
    pub syncs_failed: u64,
    /// Comparisons that needed a new connection.
    pub opened: u64,
    /// Connections from unknown or removed nodes.
    pub strangers: u64,
}
