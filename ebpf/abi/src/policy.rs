//! Layouts and numbers that the policy program shares with user space (`mesh/policy/src/lib.rs`).
//!
//! The program is a stateful firewall at a task's interface. Its terms:
//!
//! - A *guard* is its configuration for one local endpoint, with a *mode* for each direction.
//! - An *identity* says whose an address is, such as a service's. A *zone* is the network of an address.
//! - A *class* is shared by all endpoints that match the same rules.
//! - An *edge* is a pair of a local identity and a peer. It is counted as a *hit* if a rule allows it, else as a
//!   *miss*.
//! - A *call* is a task's connection to a published port at an address of a node.
//!
//! Identities, classes, ranges and rules are hashes of their names, so a restarted netd finds its own numbers.
//! Times are in ticks of 2^30 ns.

use crate::port_ranges::PortBlock;

/// Part of the names of the maps' pins. Raise it when a map's layout or size changes.
pub const ABI: u32 = 1;

pub const MAX_GUARDS: usize = 16_384;
pub const MAX_PEERS: usize = 262_144;
pub const MAX_RANGES: usize = 65_536;
pub const MAX_RULE_ENTRIES: usize = 262_144;
pub const MAX_STREAMS: usize = 262_144;
/// Entries of `hits`, and of `misses`.
pub const MAX_EDGES: usize = 16_384;
/// A flow other than TCP ends after this long without a packet.
pub const DATAGRAM_IDLE: u32 = 560;
/// For so long after a multicast or broadcast packet, unicast answers to it need no rule.
pub const GROUP_ANSWER_TICKS: u32 = 10;

/// Directions, as the task sees them.
pub const IN: u8 = 0;
pub const OUT: u8 = 1;
/// In place of a direction: the rule or edge is about a call, and has the published port. The peer of such a rule is a
/// value of the map `hosts`, and that of an edge is the service.
pub const CALL: u8 = 2;
/// Like [`CALL`], for an entry of `rules` that holds no rule, but the identity of the port's service.
pub const PUBLISHER: u8 = 3;
/// The class of all [`PUBLISHER`] entries, and of the [`CALL`] entries that hold for a whole network. Its keys sort
/// last, so a denial for the network is written after the exceptions of single classes.
pub const SHARED_CLASS: u64 = u64::MAX;

/// The peer of a [`CALL`] entry in the [`SHARED_CLASS`].
#[inline(always)]
pub const fn group_in_zone(group: u64, zone: u64) -> u64 {
    group ^ zone
}

/// The mode that checks nothing. A guard with all modes off only notes new connections.
pub const OFF: u8 = 0;
/// The mode that counts flows without a rule, but lets them pass.
pub const AUDIT: u8 = 1;
/// The mode that denies flows without a rule.
pub const ENFORCE: u8 = 2;

/// Added to a service's identity for its virtual addresses. Identities are even.
pub const VIP: u64 = 1;
/// The identity of this node's own addresses, and of the source of a task's calls to itself.
pub const HERE: u64 = 2;
/// The identity of the other nodes.
pub const NODES: u64 = 4;
/// The zone of all addresses in no network.
pub const OUTSIDE: u64 = 6;
/// Stands for every peer that is not on the endpoint's network.
pub const FOREIGN: u64 = 8;
/// The [`Range::id`] of a subnet's broadcast address.
pub const BROADCAST: u64 = 10;

/// As a rule: ends the search without allowing the flow.
pub const NO_RULE: u64 = 0;
/// As a rule: the target of a published port.
pub const PUBLISHED: u64 = 1;
/// As a rule: allowed without one, and not counted.
pub const ALWAYS: u64 = 2;
/// As the rule of a call: there is none, but the server only audits.
pub const AUDITED: u64 = 3;

/// Cells of the map `state`.
pub mod state {
    /// Raising it has each flow judged again.
    pub const GENERATION: u32 = 0;
    /// When the counting of misses began.
    pub const COUNTING_SINCE: u32 = 1;
    /// Misses for which their map had no room.
    pub const LOST_MISSES: u32 = 2;
    /// When `streams` last had no room, or 0.
    pub const FULL_AT: u32 = 3;
    /// The number of guards so far.
    pub const GUARDS_MADE: u32 = 4;
    pub const CELLS: usize = 5;
}

/// Values of [`Flow::probe`].
pub mod probe {
    /// The flow is a task's own.
    pub const NONE: u8 = 0;
    /// This node's netd is about to send the SYN.
    pub const ANNOUNCED: u8 = 1;
    /// The guard has let the SYN pass.
    pub const PASSED: u8 = 2;
    /// No probe, but a DNS query that netd sends for the task. It may carry data.
    pub const QUERY: u8 = 3;
    /// The entry of a probe is void after this many ticks.
    pub const LIFETIME: u32 = 30;
}

/// The class id of the filter that runs a guard in one direction.
pub const fn class_id(cell: u32, direction: u8) -> u32 {
    cell << 1 | direction as u32
}

/// A local endpoint with a mode. Its cell in `guards` is never 0.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Guard {
    /// Finds the endpoint's cell again after a restart.
    pub endpoint: u64,
    pub identity: u64,
    /// Shared by the endpoints that match the same rules.
    pub class: u64,
    /// Its network.
    pub zone: u64,
    /// The upper 24 bits of `protocol` in its flows' keys. So the next holder of its address inherits no flow.
    pub tag: u32,
    pub inward: u8,
    pub outward: u8,
    /// The strictest inward mode among the services whose published ports this guard judges.
    pub calls: u8,
    pub padding: u8,
}

impl Guard {
    /// The same guard with all modes off.
    #[must_use]
    pub const fn without_modes(self) -> Guard {
        Guard {
            inward: OFF,
            outward: OFF,
            calls: OFF,
            ..self
        }
    }

    #[inline(always)]
    pub const fn has_modes(&self) -> bool {
        self.inward | self.outward | self.calls != OFF
    }

    #[inline(always)]
    pub const fn mode(&self, direction: u8) -> u8 {
        if direction == IN { self.inward } else { self.outward }
    }
}

/// Key of the LPM tries `ranges` and `hosts`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct RangeKey {
    pub prefix_len: u32,
    pub address: [u32; 4],
}

/// Value of the trie `ranges`: the narrowest known prefix around an address.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Range {
    /// 0 if no rule covers it.
    pub id: u64,
    /// Its network, or [`OUTSIDE`].
    pub zone: u64,
}

/// Key of LPM trie `rules`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct RuleKey {
    pub prefix_len: u32,
    pub data: [u32; 5],
}

impl RuleKey {
    pub const fn class(&self) -> u64 {
        (self.data[1] as u64) << 32 | self.data[0] as u64
    }

    pub const fn peer(&self) -> u64 {
        (self.data[3] as u64) << 32 | self.data[2] as u64
    }

    /// Builds the key for a block of ports. `peer` is an identity, a range, a zone or [`FOREIGN`].
    #[inline(always)]
    pub const fn new(class: u64, direction: u8, peer: u64, block: PortBlock) -> Self {
        let last = block.word | u32::from_ne_bytes([direction, 0, 0, 0]);
        RuleKey {
            prefix_len: 160 - block.free_bits,
            data: [
                class as u32,
                (class >> 32) as u32,
                peer as u32,
                (peer >> 32) as u32,
                last,
            ],
        }
    }
}

/// The state of a tracked flow. The flags are a byte each, since the two directions may run on two CPUs.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct Flow {
    /// The last generation that let it pass. For a probe, the sequence number of its SYN.
    pub generation: u32,
    /// For a probe, the time at which it began.
    pub last_seen: u32,
    /// The direction of the flow's first packet.
    pub direction: u8,
    /// Its beginning was not seen, so `direction` may be wrong.
    pub guessed: u8,
    /// A packet has passed in the opposite direction.
    pub answered: u8,
    /// It has been copied out of `transient`.
    pub promoted: u8,
    pub task_closed: u8,
    pub peer_closed: u8,
    /// Whether netd has opened the flow; see [`probe`].
    pub probe: u8,
    pub padding: u8,
}

/// Key of `hits` and `misses`. A hit has no address, protocol or port.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct EdgeKey {
    pub identity: u64,
    pub zone: u64,
    /// An identity, or a zone for a peer without one.
    pub peer: u64,
    pub rule: u64,
    /// The peer's address, if it has no identity.
    pub address: [u32; 4],
    /// The destination port, as on the wire.
    pub port: u16,
    pub protocol: u8,
    pub direction: u8,
    pub padding: u32,
}

/// Value of `hits` and `misses`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EdgeCounts {
    /// Flows that were let through.
    pub passed: u64,
    /// Packets that were denied.
    pub denied: u64,
    pub last_seen: u64,
}

const _: () = assert!(size_of::<Guard>() == 40 && size_of::<Flow>() == 16 && size_of::<EdgeKey>() == 56);
