//! The ways in which a node would serve a floating address worse than another might.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use model::{
    EndpointState, Intent, Name, NodeId, PublishAddress, PublishMode,
    api::NodeHealth,
    reasons::{AddressPenalty, v0_4},
    spec::Mode,
};

use crate::{
    rows::Facts,
    view::{endpoints_of, is_reached, is_stuck},
};

/// Bounds the row.
const MAX_SERVICES: usize = 6;
/// Both ends of a tunnel judge it within this time, so the holder can then compare itself with the standbys.
const SETTLING: Duration = Duration::from_secs(3);
/// A new service's task may start a little later on the holder than elsewhere.
const FIRST_START: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default)]
pub struct Handicaps {
    pub(super) all: BTreeSet<AddressPenalty>,
    /// Those that are worth a move, which resets connections.
    pub(super) pressing: BTreeSet<AddressPenalty>,
}

impl Handicaps {
    /// Whether a node with the handicaps `other` serves all that this one does, and more.
    pub(super) fn yield_to(&self, other: &BTreeSet<AddressPenalty>) -> bool {
        other.is_subset(&self.all) && !self.pressing.is_subset(other)
    }

    pub(super) fn obstacle(&self) -> Option<String> {
        v0_4::encode_penalties(&self.all)
    }
}

#[derive(Debug, Default)]
pub struct HandicapWatch {
    /// The revision of the intent and the number of the facts that the other fields reflect.
    seen: (u64, u64),
    /// The services that answer on the address only through a task on its holder.
    needed: Vec<Name>,
    /// Those that have had a ready task here.
    served: BTreeSet<Name>,
    pressing_at: BTreeMap<AddressPenalty, Duration>,
}

impl HandicapWatch {
    pub fn follow(&mut self, now: Duration, me: NodeId, address: IpAddr, intent: &Intent, facts: &Facts) -> Handicaps {
        if self.seen.0 != intent.revision {
            self.needed = needed_services(intent, address);
            self.served.retain(|name| self.needed.contains(name));
        }
        if self.seen != (intent.revision, facts.seq) {
            self.seen = (intent.revision, facts.seq);
            let before = std::mem::take(&mut self.pressing_at);
            for (handicap, delay) in self.observe(me, facts) {
                let at = before.get(&handicap).copied().unwrap_or(now + delay);
                self.pressing_at.insert(handicap, at);
            }
        }
        let pressing = self.pressing_at.iter().filter(|(_, at)| **at <= now);
        Handicaps {
            all: self.pressing_at.keys().cloned().collect(),
            pressing: pressing.map(|(handicap, _)| handicap.clone()).collect(),
        }
    }

    /// Each with the time after which it presses.
    fn observe(&mut self, me: NodeId, facts: &Facts) -> Vec<(AddressPenalty, Duration)> {
        let mut found = Vec::new();
        for name in &self.needed {
            if endpoints_of(facts, me)
                .any(|e| e.row.service.as_ref() == Some(name) && e.row.state == EndpointState::Ready)
            {
                self.served.insert(name.clone());
            } else if found.len() < MAX_SERVICES {
                let delay = if self.served.contains(name) {
                    Duration::ZERO
                } else {
                    FIRST_START
                };
                found.push((AddressPenalty::NoReadyTask(name.to_string()), delay));
            }
        }
        let suspects = BTreeSet::from_iter(facts.verdicts.keys().chain(&facts.unreached));
        let cut = suspects
            .into_iter()
            .filter(|id| facts.health.get(id) == Some(&NodeHealth::Ready) && !is_reached(facts, **id))
            .count();
        let living = || {
            facts
                .health
                .values()
                .filter(|health| **health == NodeHealth::Ready)
                .count()
        };
        for (applies, handicap, delay) in [
            (is_stuck(facts, me), AddressPenalty::AppliesNoChanges, Duration::ZERO),
            (cut > 0, AddressPenalty::BrokenTunnel, SETTLING),
            (
                cut > 1 && 2 * cut >= living(),
                AddressPenalty::MostTunnelsBroken,
                SETTLING,
            ),
        ] {
            if applies {
                found.push((handicap, delay));
            }
        }
        found
    }
}

/// A replicated service counts only if it names the address. Otherwise its port is meant for its nodes' own addresses.
fn needed_services(intent: &Intent, address: IpAddr) -> Vec<Name> {
    let needed = intent.services.iter().filter(|(_, service)| {
        let is_global = service.spec.mode == Mode::Global;
        service.published().places().any(|at| {
            at.mode == PublishMode::Host
                && (at.on == PublishAddress::Address(address) || (is_global && at.on == PublishAddress::All))
        })
    });
    needed.map(|(name, _)| name.clone()).collect()
}
