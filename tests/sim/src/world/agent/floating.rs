//! Drives [`cluster::floating`] for one address, and checks that it has no two accepted holders.
//!
//! A packet on the link arrives by the receiver's next round. A stopped daemon's kernel still answers.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

use cluster::floating::{self, Election, ElectionAction, Eligibility, LinkPacket, LocalLink, Peers};
use model::{
    RowBody, RowKey,
    floating::{AddressSpec, AddressState},
};

use super::{gossip_addr, mac};
use crate::{
    oracle::{Check, broken},
    script::AddressLink,
    world::{
        World,
        client::{ADMIN, Purpose},
    },
};

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 0, 80));
/// A host that has heard a holder for so many of its rounds must not take the address.
const ROUNDS_TO_NOTICE: u32 = 4;
/// One that has it too must have let go after so many. The longest case is a handover without a successor.
const ROUNDS_TO_YIELD: u32 = 100;

/// A loss of power resets it.
#[derive(Default)]
pub(crate) struct FloatingHost {
    election: Election,
    holds: bool,
    inbox: Vec<LinkPacket>,
    /// For each other holder within reach, the rounds since that began, and those in which this host held too.
    rivals: BTreeMap<usize, (u32, u32)>,
}

impl World {
    pub(crate) fn add_floating_address(&mut self) {
        let command = floating::add_command(&self.oracle.state.intent(), ADDRESS, &AddressSpec::default());
        if let (Some(_), Ok(command)) = (self.script.shape.address, command) {
            self.order(ADMIN, command, Purpose::Other);
        }
    }

    pub(super) fn floating_round(&mut self, host: usize) -> Check {
        let now = self.local(host);
        let h = &mut self.hosts[host];
        let heard = std::mem::take(&mut h.floating.inbox);
        let (Some(me), Some(agent), Some(spec)) = (h.node, &h.agent, h.view.fields.cluster.addresses.get(&ADDRESS))
        else {
            return Ok(());
        };
        let facts = agent.gossip.facts().clone();
        let eligibility = Eligibility::new(&h.view, spec);
        let peers = Peers::new(me, ADDRESS, &h.view, &facts, &agent.gossip.answering(), &eligibility);
        let local = LocalLink {
            penalties: Default::default(),
            mac: mac(host, 0),
            own: gossip_addr(host).ip(),
            holds: h.floating.holds,
            serves: h.floating.holds,
            hands_over: false,
            fault: None,
            outdated_holder: None,
        };
        let actions = h.floating.election.tick(now, &local, &peers, &heard);
        let row = h.floating.election.row(&local);
        self.count_rivals(host, &facts)?;
        for action in actions {
            if self.told {
                eprintln!("{:>6} ms host {host} address: {action:?}", self.now / 1000);
            }
            match action {
                ElectionAction::Query => self.broadcast(host, LinkPacket::Query),
                ElectionAction::Claim => self.broadcast(host, LinkPacket::Claim(local.mac)),
                ElectionAction::Announce(_) => self.broadcast(host, LinkPacket::Holder(local.mac)),
                ElectionAction::AskNeighbours { .. } => {
                    if (0..self.hosts.len()).any(|other| self.share_link(host, other)) {
                        self.hosts[host].floating.inbox.push(LinkPacket::Other);
                    }
                }
                ElectionAction::Release { .. } => self.hosts[host].floating.holds = false,
                ElectionAction::Take => {
                    self.check_takeover(host, &facts)?;
                    self.hosts[host].floating.holds = true;
                }
            }
        }
        self.put(host, RowKey::Address(ADDRESS), RowBody::Address(row))
    }

    fn link_carries(&self, from: usize, to: usize) -> bool {
        let is_open = self.script.shape.address == Some(AddressLink::Separate) || self.net.open(from, to);
        from != to && is_open && self.hosts[to].up && !self.hosts[to].removed
    }

    fn share_link(&self, a: usize, b: usize) -> bool {
        self.link_carries(a, b) && self.link_carries(b, a)
    }

    fn broadcast(&mut self, from: usize, packet: LinkPacket) {
        for to in 0..self.hosts.len() {
            if self.link_carries(from, to) {
                self.hosts[to].floating.inbox.push(packet);
            }
            if self.share_link(from, to) && self.hosts[to].floating.holds && !matches!(packet, LinkPacket::Holder(_)) {
                self.hosts[from].floating.inbox.push(LinkPacket::Holder(mac(to, 0)));
            }
        }
    }

    fn count_rivals(&mut self, host: usize, facts: &netd_gossip::facts::Facts) -> Check {
        let rows = floating::address_rows(facts, ADDRESS);
        for other in 0..self.hosts.len() {
            // A holder whose daemon has stopped cannot let go. The other one announces over it.
            let has_stopped_as_holder = self.hosts[other].agent.is_none()
                && rows.iter().any(|(_, row)| {
                    row.mac == mac(other, 0) && matches!(row.state, AddressState::Holding | AddressState::Leaving)
                });
            let is_rival = self.share_link(host, other) && self.hosts[other].floating.holds;
            let own = &mut self.hosts[host].floating;
            if !is_rival {
                own.rivals.remove(&other);
                continue;
            }
            let (rounds, together) = own.rivals.entry(other).or_default();
            *rounds += 1;
            *together = if own.holds && !has_stopped_as_holder {
                *together + 1
            } else {
                0
            };
            if *together > ROUNDS_TO_YIELD {
                return broken(22, format!("hosts {host} and {other} both keep {ADDRESS}"));
            }
        }
        Ok(())
    }

    fn check_takeover(&self, host: usize, facts: &netd_gossip::facts::Facts) -> Check {
        let rows = floating::address_rows(facts, ADDRESS);
        let offers = |other| {
            rows.iter()
                .any(|(_, r)| r.mac == mac(other, 0) && r.state == AddressState::Leaving)
        };
        let never_cut = self.script.shape.address == Some(AddressLink::Separate);
        let mut rivals = self.hosts[host].floating.rivals.iter();
        match rivals.find(|(other, (rounds, _))| (never_cut || *rounds >= ROUNDS_TO_NOTICE) && !offers(**other)) {
            Some((other, _)) => broken(22, format!("host {host} takes {ADDRESS}, which host {other} holds")),
            None => Ok(()),
        }
    }

    /// Whether one node holds the address if any may, and all nodes accept that one.
    pub(crate) fn address_is_settled(&self) -> Result<(), String> {
        let intent = self.oracle.state.intent();
        let Some(spec) = intent.fields.cluster.addresses.get(&ADDRESS) else {
            return Ok(());
        };
        let members = || {
            self.hosts
                .iter()
                .filter(|h| h.node.is_some_and(|id| intent.nodes.contains_key(&id)))
        };
        let holders = Vec::from_iter(members().filter(|h| h.floating.holds).filter_map(|h| h.node));
        let eligibility = Eligibility::new(&intent, spec);
        if holders.is_empty() && intent.nodes.keys().any(|id| eligibility.may_take(*id)) {
            return Err(format!("no node holds {ADDRESS}"));
        }
        for agent in members().filter_map(|h| h.agent.as_ref()) {
            let accepted = floating::holder(&intent, agent.gossip.facts(), ADDRESS);
            if accepted.as_slice() != holders {
                return Err(format!("{holders:?} hold {ADDRESS}, and a node accepts {accepted:?}"));
            }
        }
        Ok(())
    }
}
