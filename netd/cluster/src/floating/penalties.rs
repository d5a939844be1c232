//! Tracks the *penalties* of this node: the reasons why it would serve a floating address only in part.
//!
//! Examples are a broken tunnel, or a host-mode port without a ready task. Each node gossips its penalties, and the
//! address moves to a standby that is strictly healthier than its holder. A move resets connections, so some
//! penalties justify one only after they have lasted a while.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use model::{
    EndpointState, Intent, Name, NodeId, PublishAddress, PublishMode,
    api::NodeHealth,
    reasons::{AddressPenalty, obstacles},
    spec::Mode,
};
use netd_gossip::facts::{Facts, endpoints_of, is_reached};

use crate::view::is_stuck;

/// Maximum services named in penalties, so that they fit into a gossip row.
const MAX_SERVICES: usize = 6;
/// Delay before a broken tunnel justifies a move. Both ends notice it within this time, so the holder can then
/// compare itself with the standbys.
const BROKEN_TUNNEL_GRACE: Duration = Duration::from_secs(3);
/// Delay before a task that has never been ready here justifies a move. It may just start later than elsewhere.
const FIRST_START_GRACE: Duration = Duration::from_secs(10);

/// A node's current penalties for one address.
#[derive(Debug, Clone, Default)]
pub struct Penalties {
    pub(super) all: BTreeSet<AddressPenalty>,
    /// Those that have lasted long enough to justify a move.
    pub(super) pressing: BTreeSet<AddressPenalty>,
}

impl Penalties {
    /// Whether a node with the penalties `other` has none that this one lacks, and lacks a pressing one of this node.
    pub(super) fn should_yield_to(&self, other: &BTreeSet<AddressPenalty>) -> bool {
        other.is_subset(&self.all) && !self.pressing.is_subset(other)
    }

    /// Encodes the penalties for this node's gossip row. Returns `None` if there are none.
    pub(super) fn obstacle(&self) -> Option<String> {
        obstacles::encode_penalties(&self.all)
    }
}

/// Derives this node's penalties from the cluster's state, and remembers how long each has lasted.
#[derive(Debug, Default)]
pub struct PenaltyWatch {
    /// The revision of the intent that the other fields reflect.
    intent_revision: u64,
    /// The same for the facts.
    facts_seq: u64,
    /// This node's own end of all tunnels is out of order.
    has_lost_tunnel: bool,
    /// That has changed since the last update.
    is_outdated: bool,
    /// The services that answer on the address only through a task on its holder.
    needed: Vec<Name>,
    /// Those that have had a ready task here.
    served: BTreeSet<Name>,
    /// Each current penalty, with the time from which it justifies a move.
    pressing_at: BTreeMap<AddressPenalty, Duration>,
}

impl PenaltyWatch {
    /// Says whether this node has lost its own end of all tunnels, such as WireGuard's device.
    pub fn set_lost_tunnel(&mut self, has_lost_tunnel: bool) {
        self.is_outdated |= self.has_lost_tunnel != has_lost_tunnel;
        self.has_lost_tunnel = has_lost_tunnel;
    }

    /// Returns the current penalties. They are recomputed only if one of the inputs has changed.
    pub fn update(&mut self, now: Duration, me: NodeId, address: IpAddr, intent: &Intent, facts: &Facts) -> Penalties {
        if self.intent_revision != intent.revision {
            self.needed = needed_services(intent, address);
            self.served.retain(|name| self.needed.contains(name));
        }

        if self.is_outdated || self.intent_revision != intent.revision || self.facts_seq != facts.seq {
            self.is_outdated = false;
            self.intent_revision = intent.revision;
            self.facts_seq = facts.seq;
            let before = std::mem::take(&mut self.pressing_at);
            for (penalty, delay) in self.observe(me, facts) {
                let at = before.get(&penalty).copied().unwrap_or(now + delay);
                self.pressing_at.insert(penalty, at);
            }
        }

        let pressing = self.pressing_at.iter().filter(|(_, at)| **at <= now);
        Penalties {
            all: self.pressing_at.keys().cloned().collect(),
            pressing: pressing.map(|(penalty, _)| penalty.clone()).collect(),
        }
    }

    /// Returns the penalties that apply, each with the delay before it justifies a move.
    fn observe(&mut self, me: NodeId, facts: &Facts) -> Vec<(AddressPenalty, Duration)> {
        let mut found = Vec::new();
        for name in &self.needed {
            if endpoints_of(facts, me).any(|endpoint| {
                endpoint.row.service.as_ref() == Some(name) && endpoint.row.state == EndpointState::Ready
            }) {
                self.served.insert(name.clone());
            } else if found.len() < MAX_SERVICES {
                let delay = if self.served.contains(name) {
                    Duration::ZERO
                } else {
                    FIRST_START_GRACE
                };
                found.push((AddressPenalty::NoReadyTask(name.to_string()), delay));
            }
        }

        if is_stuck(facts, me) {
            found.push((AddressPenalty::AppliesNoChanges, Duration::ZERO));
        }

        let suspects = BTreeSet::from_iter(facts.verdicts.keys().chain(&facts.unreached));
        let broken_tunnels = suspects
            .into_iter()
            .filter(|id| facts.health.get(id) == Some(&NodeHealth::Ready) && !is_reached(facts, **id))
            .count();
        if broken_tunnels > 0 {
            found.push((AddressPenalty::BrokenTunnel, BROKEN_TUNNEL_GRACE));
        }
        let ready_nodes = facts.health.values().filter(|health| **health == NodeHealth::Ready);
        let has_lost_most = broken_tunnels > 1 && 2 * broken_tunnels >= ready_nodes.count();
        // Both ends of a single broken tunnel count it. Only the one that knows of its own fault is worse off.
        if has_lost_most || (broken_tunnels > 0 && self.has_lost_tunnel) {
            found.push((AddressPenalty::MostTunnelsBroken, BROKEN_TUNNEL_GRACE));
        }
        found
    }
}

/// Returns the services that publish a host-mode port on `address`, and so need a task on its holder.
///
/// A replicated service counts only if it names the address. Otherwise its port is meant for its nodes' own addresses.
fn needed_services(intent: &Intent, address: IpAddr) -> Vec<Name> {
    let needed = intent.services.iter().filter(|(_, service)| {
        let is_global = service.spec.mode == Mode::Global;
        service.published().places().any(|place| {
            place.mode == PublishMode::Host
                && (place.on == PublishAddress::Address(address) || (is_global && place.on == PublishAddress::All))
        })
    });
    needed.map(|(name, _)| name.clone()).collect()
}
