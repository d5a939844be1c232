//! Summarizes the other nodes for the election of one floating address.
//!
//! Each node on the address's link gossips an [`AddressRow`] with its MAC, its state and a *term*, which grows with
//! each takeover. The election sees only MACs on the link, so [`Peers`] sorts those by what is known of their nodes.
//! A node *answers* if SWIM does not suspect it. A *confined* worker is one whose word is not trusted.

use std::{collections::BTreeSet, net::IpAddr};

use model::{
    Intent, Mac, NodeId,
    api::NodeHealth,
    floating::{AddressRow, AddressState},
    intent::Availability,
    reasons::{AddressPenalty, obstacles},
};
use netd_gossip::facts::Facts;

use super::{eligibility::Eligibility, turn::Turn};
use crate::view::holders::{address_rows, has_address};

/// The number of standbys that query the link for a missing holder. This bounds the broadcasts of a large cluster.
const MAX_SEARCHING_STANDBYS: u32 = 3;

/// Whether more nodes answer than not. Those that the log has marked as down have long been dead, so their silence
/// does not suggest that this node is cut off.
fn reaches_majority(intent: &Intent, answering: &BTreeSet<NodeId>) -> bool {
    let present = intent.nodes.keys().filter(|id| answering.contains(id));
    let missing = intent
        .nodes
        .iter()
        .filter(|(id, node)| !node.down && !answering.contains(id));
    present.count() > missing.count()
}

/// The other nodes, as one node sees them.
#[derive(Debug, Clone, Default)]
pub struct Peers {
    /// This node's own availability, or `None` if it does not meet the address's constraints.
    pub(super) availability: Option<Availability>,
    /// Most nodes of the cluster answer this one.
    pub(super) has_majority: bool,
    /// Another node on the link meets the constraints, dead or alive.
    pub(super) has_eligible_peer: bool,
    /// A node that answers holds the address, and keeps it.
    pub(super) is_held: bool,
    /// One of these holders is no confined worker, so its word needs no proof on the link.
    pub(super) trusts_holder: bool,
    /// A node that answers could take it.
    pub(super) has_standby: bool,
    /// The penalties of each standby whose release reports them.
    pub(super) standbys: BTreeSet<BTreeSet<AddressPenalty>>,
    /// The number of standbys ahead of this node. Those with fewer penalties come first.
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
    pub(super) is_link_known: bool,
    /// From this node's own row, which outlives a restart.
    pub(super) own_term: u64,
    /// This node's own row says that it is on another link than the address.
    pub(super) was_elsewhere: bool,
    pub(super) highest_term: u64,
    pub(super) turn: Turn,
}

impl Peers {
    /// Summarizes the peers of `me`. `answering` has the members that SWIM does not suspect, including `me`.
    pub fn new(
        me: NodeId,
        address: IpAddr,
        intent: &Intent,
        facts: &Facts,
        answering: &BTreeSet<NodeId>,
        eligibility: &Eligibility,
    ) -> Peers {
        let mut peers = Peers {
            availability: eligibility.availability(me),
            has_majority: reaches_majority(intent, answering),
            turn: Turn::of(address, intent.fields.cluster.addresses.keys().copied()),
            ..Peers::default()
        };

        let all = address_rows(facts, address);
        let own = all.iter().find(|(id, _)| *id == me).map(|(_, row)| *row);
        let own_obstacle = own.and_then(|row| row.obstacle.as_deref());
        peers.own_term = own.map_or(0, |row| row.term);
        peers.was_elsewhere = obstacles::is_on_another_link(own_obstacle);
        let own_penalty_count = obstacles::decode_penalties(own_obstacle).len();
        let holding = all.iter().filter(|(_, row)| has_address(row));
        let last_takeover = holding.map(|(_, row)| row.term).max().unwrap_or(0);

        let mut precedes_me = true;
        let mut nodes_on_link = 0;
        for (id, row) in all {
            peers.highest_term = peers.highest_term.max(row.term);
            if id == me {
                precedes_me = false;
                continue;
            }

            let is_allowed = eligibility.availability(id).is_some();
            peers.has_eligible_peer |= is_allowed;
            // A term above 0 says that the node has held the address, or has heard its holder.
            if is_allowed && row.term > 0 {
                nodes_on_link += 1;
                peers.is_link_known |= nodes_on_link > 1 || !intent.is_confined(id);
            }

            let is_answering = answering.contains(&id);
            let health = facts.health.get(&id).copied();
            if health != Some(NodeHealth::Down) {
                peers.living.insert(row.mac);
            }
            if has_address(row) {
                peers.classify_holder(row, is_answering, health, last_takeover);
            }
            if !is_answering {
                peers.unheard.insert(row.mac);
                continue;
            }

            match row.state {
                AddressState::Standby if eligibility.may_take(id) => {
                    peers.add_standby(row, own_penalty_count, precedes_me);
                }
                AddressState::Standby | AddressState::Unable => {}
                AddressState::Leaving => {
                    peers.leaving.insert(row.mac);
                }
                AddressState::Holding => {
                    // A holder outside the constraints must give the address up, so the standbys do not rely on it.
                    if is_allowed {
                        peers.is_held = true;
                        peers.trusts_holder |= !intent.is_confined(id);
                    }
                    if row.term > peers.own_term {
                        peers.successors.insert(row.mac);
                    }
                }
            }
        }
        peers
    }

    /// Records a peer whose row says that it has the address. `last_takeover` is the highest term of all such rows.
    fn classify_holder(
        &mut self,
        row: &AddressRow,
        is_answering: bool,
        health: Option<NodeHealth>,
        last_takeover: u64,
    ) {
        if row.term < self.own_term {
            self.displaced.insert(row.mac);
        }
        if health == Some(NodeHealth::Down) {
            self.dead_holders.insert(row.mac);
        }

        if is_answering {
            self.holders.insert(row.mac);
        } else if health == Some(NodeHealth::DaemonDown) {
            self.stopped_holders.insert(row.mac);
            if row.term < last_takeover {
                self.superseded.insert(row.mac);
            }
        }
    }

    /// Records a peer that could take the address. `precedes_me`, from the order of succession, breaks ties.
    fn add_standby(&mut self, row: &AddressRow, own_penalty_count: usize, precedes_me: bool) {
        self.has_standby = true;
        let penalties = obstacles::decode_penalties(row.obstacle.as_deref());
        if penalties.len() < own_penalty_count || (penalties.len() == own_penalty_count && precedes_me) {
            self.rank += 1;
        }
        self.standbys.insert(penalties);
    }

    /// Whether this node may take the address, and is among the first standbys.
    pub fn is_next_in_line(&self) -> bool {
        self.availability == Some(Availability::Active) && self.rank < MAX_SEARCHING_STANDBYS
    }
}
