//! Drives [`cluster::addresses`] on nodes and on the leader, and checks that no address has two accepted holders.

use std::collections::BTreeMap;

use cluster::{
    addresses::{AddressChange, AddressRequest, AddressSpace, InUse, Observed, SlotRule, Step, Want},
    state::Command,
    view,
};
use model::{Intent, Name, NodeId, Vni, api::NodeHealth};

use super::SimEndpoint;
use crate::{
    oracle::{Check, broken},
    world::{
        World,
        client::{LeaderTask, Purpose, of_host},
    },
};

impl World {
    pub(super) fn address(&self, host: usize, me: NodeId, view: &Intent, vni: Vni, task: (&Name, u32)) -> Option<u32> {
        let kept = &self.hosts[host].kept;
        let space = AddressSpace::of(view, vni)?;
        let returned = kept.returned.get(&vni).cloned().unwrap_or_default();
        let in_use = self.in_use(host, vni);
        if let Some(single) = returned
            .usable_addresses(view, &space, me, &Want::Task(task.0.clone(), task.1))
            .pop()
        {
            return Some(single).filter(|offset| !in_use.contains_key(offset));
        }
        SlotRule::on(view, &space, me, task.0, task.1).filter(|rule| *rule == SlotRule::Dynamic)?;
        let is_usable =
            |block: u32| !kept.releasing.contains(&(vni, block)) && returned.may_use_block(view, vni, block);
        let mine = view
            .blocks
            .get(&vni)?
            .iter()
            .filter(|(block, owner)| **owner == me && is_usable(**block));
        mine.flat_map(|(block, _)| space.dynamic_in(*block))
            .find(|offset| !kept.used.contains(&(vni, *offset)))
    }

    /// Requests overtake each other, since those of [`World::return_addresses`] take another client.
    pub(super) fn ask_for_address(&mut self, host: usize, node: NodeId, view: &Intent, vni: Vni, want: Want) {
        if !view.fields.ledgers.contains_key(&vni) {
            if self.clients[of_host(host)].is_idle() {
                self.order(of_host(host), Command::AssignBlock { node, vni }, Purpose::Other);
            }
            return;
        }
        let change = AddressChange::Request(node, AddressRequest::Take(want));
        let command = Command::Addresses { vni, change };
        if !self.awaiting_room.contains(&command) {
            self.awaiting_room.push(command);
        }
    }

    pub(super) fn return_addresses(&mut self, host: usize, me: NodeId, view: &Intent) {
        if !self.clients[of_host(host)].is_idle() {
            return;
        }
        for space in view
            .fields
            .ledgers
            .keys()
            .filter_map(|vni| AddressSpace::of(view, *vni))
        {
            let vni = space.network.vni;
            let in_use = self.in_use(host, vni);
            let returned = self.hosts[host].kept.returned.entry(vni).or_default();
            for request in returned.give_up(view, &space, me, &in_use, |_| false) {
                let change = AddressChange::Request(me, request);
                self.order(of_host(host), Command::Addresses { vni, change }, Purpose::Other);
            }
        }
    }

    /// One round of a leader.
    pub(crate) fn make_room(&mut self, host: usize) {
        let client = LeaderTask::Addresses.client(host);
        let h = &self.hosts[host];
        let (Some(manager), Some(agent), true) = (&h.manager, &h.agent, self.clients[client].is_idle()) else {
            return;
        };
        let facts = agent.gossip.facts();
        let applied = self.hosts.iter().filter_map(|h| Some((h.node?, h.view.revision)));
        let observed = Observed {
            applied: applied
                .filter(|(node, _)| facts.health.get(node) == Some(&NodeHealth::Ready))
                .collect(),
            facts,
        };
        let mut orders = Vec::new();
        self.awaiting_room.retain(|command| {
            let state = manager.read();
            let step = state.address_step(command, &observed);
            let waits = step.is_some();
            let order = match step {
                Some((vni, Step::Propose(change))) => Some(Command::Addresses { vni, change }),
                Some(_) => None,
                None => state.address_refusal(command).is_none().then(|| command.clone()),
            };
            orders.extend(order.filter(|order| !orders.contains(order)));
            waits
        });
        for command in orders {
            self.order(client, command, Purpose::Other);
        }
    }

    /// Two hosts may use one address only if the log has declared one of them dead since it chose the address.
    pub(super) fn check_sole_user(&self, host: usize, new: SimEndpoint) -> Check {
        let has_ledger = self.hosts[host].view.fields.ledgers.contains_key(&new.vni);
        let is_forfeited = |host: usize, e: &SimEndpoint| {
            let last_down = self.hosts[host].node.and_then(|node| self.oracle.last_down.get(&node));
            has_ledger && last_down.is_some_and(|revision| *revision >= e.chosen_at)
        };
        for (other, h) in self.hosts.iter().enumerate() {
            let mut users = h.kept.endpoints.values().filter(|e| e.place() == new.place());
            if users.any(|e| other == host || !(is_forfeited(other, e) || is_forfeited(host, &new))) {
                let what = format!(
                    "hosts {other} and {host} both use address {} of {}",
                    new.offset, new.vni
                );
                return broken(if has_ledger { 21 } else { 7 }, what);
            }
        }
        Ok(())
    }

    /// The log takes an address in use only from a dead node.
    pub(super) fn check_loss(&self, me: NodeId, e: SimEndpoint) -> Check {
        if self
            .oracle
            .last_down
            .get(&me)
            .is_some_and(|revision| *revision >= e.chosen_at)
        {
            return Ok(());
        }
        broken(
            21,
            format!(
                "{me} lives and uses address {} of {}, which the log has freed for others",
                e.offset, e.vni
            ),
        )
    }

    /// A host accepts each address from one node, and a VIP from none.
    pub(super) fn check_accepted(&self, host: usize) -> Check {
        let h = &self.hosts[host];
        let Some(agent) = h.agent.as_ref().filter(|_| !h.view.fields.ledgers.is_empty()) else {
            return Ok(());
        };
        let vips = h.view.services.values().flat_map(|service| service.vips.values());
        let mut holders: BTreeMap<_, _> = vips.map(|vip| (Some(vip.v4), None)).collect();
        let facts = agent.gossip.facts();
        for e in view::endpoints(&h.view, facts) {
            if let Some(other) = holders
                .insert(e.row.v4, Some(e.node))
                .filter(|other| *other != Some(e.node))
            {
                return broken(
                    21,
                    format!("host {host} accepts {:?} from {} and from {other:?}", e.row.v4, e.node),
                );
            }
        }
        Ok(())
    }

    fn in_use(&self, host: usize, vni: Vni) -> InUse {
        let endpoints = self.hosts[host].kept.endpoints.iter().filter(|(_, e)| e.vni == vni);
        endpoints.map(|(task, e)| (e.offset, Some(task.clone()))).collect()
    }
}
