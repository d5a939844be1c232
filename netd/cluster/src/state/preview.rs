//! Dry runs: the placement that a change would produce.
//!
//! The change runs through the real state machine on a copy of the state, which is then dropped. So a preview has
//! no rules of its own that could differ from those of the change.

use std::{collections::BTreeMap, sync::Arc};

use model::{
    Intent, Name, NodeId, ServiceSpec,
    api::AwaitedNodes,
    intent::{Placed, SlotSet},
};

use super::{Applied, Command, CommandRefusal, State, extended_syntax};
use crate::{addresses::Step, placement::SlotMove};

/// A change to preview.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proposal {
    /// Creates the service, or replaces its specification.
    Spec(Box<ServiceSpec>),
    /// Scales the service.
    Replicas(u32),
    /// Rebalances the service, moving at most this many slots.
    Rebalance(u32),
}

/// The effect of a [`Proposal`] on a service's slots.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Preview {
    /// Where the slots are.
    pub before: Placed,
    /// Where they would be.
    pub after: Placed,
    /// Slots that would move to another node.
    pub moves: Vec<SlotMove>,
    /// Why some slots would stay unplaced.
    pub problem: Option<String>,
}

impl State {
    /// Previews a change by running the code that would apply it. This changes the state, so call it on a copy.
    pub fn preview(mut self, name: &Name, proposal: &Proposal) -> Result<Preview, CommandRefusal> {
        let before = self.copy_placement(name);

        let index = self.applied + 1;
        match proposal {
            Proposal::Spec(spec) => {
                // Do what the leader does before it proposes a specification: check its templates, allow the
                // extended syntax, and free addresses.
                extended_syntax::needed_by_service(&self.intent, &self.files, name, spec)?;
                self.intent_mut(index).fields.apply(&extended_syntax::patch());
                self.assume_room(index, name, spec);

                let old = self.intent.services.get(name).cloned();
                self.put_service(index, name, (**spec).clone(), old)?
            }
            Proposal::Replicas(replicas) => self.execute(
                index,
                &Command::Scale {
                    name: name.clone(),
                    replicas: *replicas,
                },
            )?,
            Proposal::Rebalance(budget) => self.rebalance(index, name, *budget)?,
        };

        let after = self.copy_placement(name);
        Ok(Preview {
            moves: SlotMove::between(&before, &after),
            before,
            after,
            problem: self
                .intent
                .services
                .get(name)
                .and_then(|service| service.problem.clone()),
        })
    }

    /// Applies `command` after the preparations that the leader makes for it, and assumes that the nodes give up the
    /// addresses that it needs. This changes the state, so call it on a copy.
    ///
    /// `unix_ms` is the time of the wall clock.
    pub fn preview_command(&mut self, command: &Command, unix_ms: u64) -> Result<Applied, CommandRefusal> {
        // Log time advances only with entries, so it lags in an idle cluster.
        if let Some(offset) = self.clock_offset {
            self.now_ms += unix_ms.saturating_sub(self.now_ms.wrapping_add(offset));
        }

        let index = self.applied + 1;
        if extended_syntax::needed_by(&self.intent, &self.files, command)?.is_some() {
            self.intent_mut(index).fields.apply(&extended_syntax::patch());
        }
        if let Command::CreateService { name, spec } | Command::ReplaceService { name, spec, .. } = command {
            // Each address that the service names may be the automatic VIP of another.
            for _ in 0..spec.fixed_ips.len() + spec.fixed_vips.len() {
                let Some((vni, Step::Propose(change))) = self.vip_relocation_step(command, unix_ms) else {
                    break;
                };
                self.change_addresses(index, vni, &change)?;
            }
            self.assume_room(index, name, spec);
        }

        self.applied = index + 1;
        self.run_and_stamp(self.applied, command)
    }

    /// Returns the intent once an update has given all slots of a service the program and the mounts of `spec`.
    /// This changes the state, so call it on a copy.
    ///
    /// The rest of `spec` is left out, because its ports or routes may be another service's until a deployment frees them.
    pub fn preview_mount_change(mut self, name: &Name, spec: &ServiceSpec) -> Result<Arc<Intent>, CommandRefusal> {
        let stored = self.service(name)?;
        let seen = stored.changed;
        let spec = with_data_settings(stored.spec.clone(), spec);

        let mut index = self.applied + 1;
        self.intent_mut(index).fields.apply(&extended_syntax::patch());
        let update = Command::ReplaceService {
            name: name.clone(),
            spec,
            seen,
        };
        self.run_and_stamp(index, &update)?;

        index += 1;
        let advance = self.command_to_update_all_slots(name)?;
        self.run_and_stamp(index, &advance)?;
        Ok(self.intent())
    }

    /// Returns the command that gives all slots of a service its newest specification at once, without waiting for
    /// any task. It has no effect outside a rollout, and is only for previews.
    pub fn command_to_update_all_slots(&self, name: &Name) -> Result<Command, CommandRefusal> {
        Ok(Command::Advance {
            service: name.clone(),
            generation: self.service(name)?.generation,
            slots: self.placed_slots(name),
            surge: SlotSet::default(),
        })
    }

    /// Whether [`State::awaited_nodes`] can find any. This needs no copy of the state.
    pub fn may_await_nodes(&self, name: &Name) -> bool {
        self.lacks_nodes(name) && self.intent.nodes.values().any(|node| node.down)
    }

    /// Finds the slots that have no node only because nodes are down, by previewing the return of those nodes.
    /// This changes the state, so call it on a copy.
    ///
    /// The result is empty if any slot would still lack a node, so that a death never excuses another fault.
    pub fn awaited_nodes(mut self, name: &Name) -> AwaitedNodes {
        let before = self.copy_placement(name);

        let index = self.applied + 1;
        let down = self.intent.nodes.iter().filter(|(_, node)| node.down);
        let mut down = Vec::from_iter(down.map(|(id, node)| (*id, node.hostname.clone())));
        self.bring_back(index, down.iter().map(|(id, _)| *id));

        self.place(index, name);
        let follows_others = self.intent.services.get(name).is_some_and(|service| {
            let rules = &service.spec.placement;
            !rules.near.is_empty() || !rules.after.is_empty()
        });
        if follows_others {
            self.place_missing(index);
        }

        let after = self.copy_placement(name);
        let count = |placed: &Placed| placed.values().map(SlotSet::len).sum::<u32>();
        let tasks = count(&after).saturating_sub(count(&before));
        if tasks == 0 || self.lacks_nodes(name) {
            return AwaitedNodes::default();
        }

        // A service that only comes after a waiting one may get no slot on these nodes itself.
        if down.iter().any(|(id, _)| after.contains_key(id)) {
            down.retain(|(id, _)| after.contains_key(id));
        }
        let hostnames = down.into_iter().map(|(_, hostname)| hostname).collect();
        AwaitedNodes { tasks, hostnames }
    }

    /// Finds the services that lack nodes only because nodes are down or have an outage, each with the nodes that it
    /// waits for. Like [`State::awaited_nodes`], this previews the nodes' return, so call it on a copy.
    pub fn nodes_awaited_by_services(mut self) -> BTreeMap<Name, Vec<NodeId>> {
        let intent = self.intent();
        let is_away = |id: &NodeId| intent.nodes[id].down || intent.fields.node(*id).outage.is_some();
        let away = Vec::from_iter(intent.nodes.keys().copied().filter(is_away));
        let lacking = Vec::from_iter(intent.services.keys().filter(|name| self.lacks_nodes(name)));
        if away.is_empty() || lacking.is_empty() {
            return BTreeMap::new();
        }

        let index = self.applied + 1;
        self.bring_back(index, away.iter().copied());
        for name in &lacking {
            self.place(index, name);
        }
        self.place_missing(index);

        let mut awaited = BTreeMap::new();
        for name in lacking.into_iter().filter(|name| !self.lacks_nodes(name)) {
            // A node with an outage keeps the slots that it has, so only a gain counts.
            let placed = self.copy_placement(name);
            let gains_slots = |id: &NodeId| {
                let count_before = intent.slots(name, *id).map_or(0, SlotSet::len);
                placed.get(id).map_or(0, SlotSet::len) > count_before
            };

            let mut nodes = away.clone();
            // A service that only comes after a waiting one may get no slot on these nodes itself.
            if nodes.iter().any(gains_slots) {
                nodes.retain(gains_slots);
            }
            awaited.insert(name.clone(), nodes);
        }
        awaited
    }

    /// Lets the nodes take tasks again, as if they had returned.
    fn bring_back(&mut self, index: u64, nodes: impl Iterator<Item = NodeId>) {
        let intent = self.intent_mut(index);
        for id in nodes {
            if let Some(node) = intent.nodes.get_mut(&id) {
                node.down = false;
            }
            if let Some(fields) = intent.fields.nodes.get_mut(&id) {
                fields.outage = None;
            }
        }
    }

    fn lacks_nodes(&self, name: &Name) -> bool {
        self.intent
            .services
            .get(name)
            .is_some_and(|service| service.problem.is_some())
    }

    fn copy_placement(&self, name: &Name) -> Placed {
        self.intent
            .placements
            .get(name)
            .map(|placed| Placed::clone(placed))
            .unwrap_or_default()
    }
}

/// Gives `spec` those parts of `next` that the rules for data read, and those that must match its mounts.
fn with_data_settings(mut spec: ServiceSpec, next: &ServiceSpec) -> ServiceSpec {
    let next = next.clone();
    spec.replicas = next.replicas;
    spec.placement.constraints = next.placement.constraints;
    spec.command = next.command;
    spec.env = next.env;
    spec.labels = next.labels;
    spec.annotations = next.annotations;
    spec.volumes = next.volumes;
    spec.stay_all = next.stay_all;
    spec.bind_options = next.bind_options;
    spec.tmpfs_owners = next.tmpfs_owners;

    let next_run = next.run.unwrap_or_default();
    let run = spec.run_mut();
    run.image = next_run.image;
    run.entrypoint = next_run.entrypoint;
    run.mounts = next_run.mounts;
    spec
}
