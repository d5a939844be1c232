//! Condenses the log and gossip into what the election of one address needs.

use std::{collections::BTreeSet, net::IpAddr};

use model::{
    Intent, Mac, NodeId, Release, RowBody, RowKey,
    api::NodeHealth,
    floating::{AddressRow, AddressState},
    intent::Availability,
    reasons::{AddressPenalty, v0_4},
};

use super::{eligibility::Eligibility, turn::Turn};
use crate::{rows::Facts, view::node_row};

/// Standbys that ask the link. This bounds the broadcasts of a large cluster.
const SEEKERS: u32 = 3;

/// The nodes on an address's link, dead ones too, in their order of succession.
pub fn rows(facts: &Facts, address: IpAddr) -> Vec<(NodeId, &AddressRow)> {
    let key = RowKey::Address(address);
    let found = facts.rows.iter().filter_map(|(id, rows)| match &rows.get(&key)?.body {
        RowBody::Address(row) => Some((*id, row)),
        _ => None,
    });
    let mut found: Vec<_> = found.collect();
    // Consecutive addresses begin at different nodes.
    let last_byte = match address {
        IpAddr::V4(a) => a.octets()[3],
        IpAddr::V6(a) => a.octets()[15],
    };
    let first = usize::from(last_byte) % found.len().max(1);
    found.rotate_left(first);
    found
}

pub(super) fn has_address(row: &AddressRow) -> bool {
    matches!(row.state, AddressState::Holding | AddressState::Leaving)
}

/// The other nodes, as one node sees them.
#[derive(Debug, Clone, Default)]
pub struct Peers {
    /// Of this node; `None` if it does not meet the constraints.
    pub(super) availability: Option<Availability>,
    /// Most nodes of the cluster answer this one.
    pub(super) has_majority: bool,
    /// Another node on the link meets the constraints, dead or alive.
    pub(super) has_company: bool,
    /// A node that answers holds the address, and keeps it.
    pub(super) is_held: bool,
    /// One of these holders is no confined worker, so its word needs no proof on the link.
    pub(super) trusts_holder: bool,
    /// A node that answers could take it.
    pub(super) has_standby: bool,
    /// The handicaps of those of them that tell theirs.
    pub(super) standbys: BTreeSet<BTreeSet<AddressPenalty>>,
    /// The number of such nodes before this one. Those with fewer handicaps come first.
    pub(super) rank: u32,
    /// Nodes that answer, and offer the address to a successor.
    pub(super) leaving: BTreeSet<Mac>,
    /// Nodes that do not answer.
    pub(super) unheard: BTreeSet<Mac>,
    /// Nodes whose death is not confirmed.
    pub(super) living: BTreeSet<Mac>,
    /// Nodes that had the address when they died.
    pub(super) dead_holders: BTreeSet<Mac>,
    /// Nodes that had the address when their netd stopped. Their kernels still answer for it.
    pub(super) stopped_holders: BTreeSet<Mac>,
    /// Those of them from which another node has taken the address since.
    pub(super) superseded: BTreeSet<Mac>,
    /// Nodes that answer, and hold the address with a higher term than this node had before its netd restarted.
    pub(super) successors: BTreeSet<Mac>,
    /// Nodes that have the address by their rows, with a lower term than this node had before its netd restarted.
    pub(super) displaced: BTreeSet<Mac>,
    /// Nodes that answer, and have the address by their rows.
    pub(super) holders: BTreeSet<Mac>,
    /// Nodes within the constraints have seen the address on their link. One confined worker's word is not enough.
    pub(super) has_home: bool,
    /// From this node's own row, which outlives a restart.
    pub(super) own_term: u64,
    pub(super) was_elsewhere: bool,
    pub(super) highest_term: u64,
    pub(super) turn: Turn,
}

impl Peers {
    /// `answering` has the members that SWIM does not suspect, with `me`.
    pub fn new(
        me: NodeId,
        address: IpAddr,
        intent: &Intent,
        facts: &Facts,
        answering: &BTreeSet<NodeId>,
        eligibility: &Eligibility,
    ) -> Peers {
        let present = intent.nodes.keys().filter(|id| answering.contains(id));
        // Nodes that have long been dead say nothing about this one.
        let missing = intent.nodes.iter().filter(|(id, n)| !n.down && !answering.contains(id));
        let mut peers = Peers {
            availability: eligibility.of(me),
            has_majority: present.count() > missing.count(),
            turn: Turn::of(address, intent.fields.cluster.addresses.keys().copied()),
            ..Peers::default()
        };
        let all = rows(facts, address);
        let own = all.iter().find(|(id, _)| *id == me).map(|(_, row)| *row);
        let own_obstacle = own.and_then(|row| row.obstacle.as_deref());
        peers.own_term = own.map_or(0, |row| row.term);
        peers.was_elsewhere = v0_4::is_on_another_link(own_obstacle);
        let own_handicaps = v0_4::decode_penalties(own_obstacle).len();
        let holding = all.iter().filter(|(_, row)| has_address(row));
        let last_takeover = holding.map(|(_, row)| row.term).max().unwrap_or(0);
        let (mut precedes, mut at_home) = (true, 0);
        for (id, row) in all {
            peers.highest_term = peers.highest_term.max(row.term);
            if id == me {
                precedes = false;
                continue;
            }
            let is_allowed = eligibility.of(id).is_some();
            peers.has_company |= is_allowed;
            if is_allowed && row.term > 0 {
                at_home += 1;
                peers.has_home |= at_home > 1 || !intent.is_confined(id);
            }
            let has_it = has_address(row);
            if has_it && row.term < peers.own_term {
                peers.displaced.insert(row.mac);
            }
            if has_it && !answering.contains(&id) && facts.health.get(&id) == Some(&NodeHealth::DaemonDown) {
                peers.stopped_holders.insert(row.mac);
                peers.superseded.extend((row.term < last_takeover).then_some(row.mac));
            }
            peers
                .holders
                .extend((has_it && answering.contains(&id)).then_some(row.mac));
            if facts.health.get(&id) != Some(&NodeHealth::Down) {
                peers.living.insert(row.mac);
            } else if has_it {
                peers.dead_holders.insert(row.mac);
            }
            match row.state {
                _ if !answering.contains(&id) => _ = peers.unheard.insert(row.mac),
                AddressState::Holding => {
                    peers.is_held |= is_allowed;
                    peers.successors.extend((row.term > peers.own_term).then_some(row.mac));
                    peers.trusts_holder |= is_allowed && !intent.is_confined(id);
                }
                AddressState::Leaving => _ = peers.leaving.insert(row.mac),
                AddressState::Standby if eligibility.may_take(id) => {
                    peers.has_standby = true;
                    let handicaps = v0_4::decode_penalties(row.obstacle.as_deref());
                    peers.rank +=
                        u32::from(handicaps.len() < own_handicaps || (handicaps.len() == own_handicaps && precedes));
                    if node_row(facts, id).and_then(|row| Release::read(&row.version)) >= Some(Release(0, 4)) {
                        peers.standbys.insert(handicaps);
                    }
                }
                AddressState::Standby | AddressState::Unable => {}
            }
        }
        peers
    }

    /// Whether this node may take the address, and is among the first standbys.
    pub fn is_next_in_line(&self) -> bool {
        self.availability == Some(Availability::Active) && self.rank < SEEKERS
    }
}
