//! Chooses the services that must be placed anew after an event, and their order.

use std::collections::{BTreeSet, VecDeque};

use model::{Name, NodeId, intent::Service, spec::Mode, task_data::is_unnamed_volume};

use crate::{
    placement::{self, CandidateNode, NodeBoard},
    state::State,
    stored::Rules,
    volumes::{self, replica_files::writes_files},
};

impl State {
    /// Recomputes the placement of these services, then of those that depend on them.
    pub(in crate::state) fn place_all(&mut self, index: u64, names: impl IntoIterator<Item = Name>) {
        self.place_with_dependants(names, |state, name| state.place(index, name));
    }

    /// Calls `place` for each service, and for the dependants of any that gains nodes.
    fn place_with_dependants(
        &mut self,
        names: impl IntoIterator<Item = Name>,
        mut place: impl FnMut(&mut State, &Name) -> bool,
    ) {
        let mut queue: VecDeque<Name> = names.into_iter().collect();
        // Computed once, when a service first gains a node.
        let mut dependants: Option<Vec<Name>> = None;

        // Terminates, because each gain reduces what a service lacks.
        while let Some(name) = queue.pop_front() {
            if !place(self, &name) {
                continue;
            }

            for dependant in dependants
                .get_or_insert_with(|| self.services_with_dependencies())
                .iter()
            {
                if self.waits_for(dependant, &name) && !queue.contains(dependant) {
                    queue.push_back(dependant.clone());
                }
            }
        }
    }

    fn services_with_dependencies(&self) -> Vec<Name> {
        self.services_where(|service| {
            !service.spec.placement.near.is_empty() || !service.spec.placement.after.is_empty()
        })
    }

    /// Whether `dependant` has unplaced slots, and must be near or after `other`.
    fn waits_for(&self, dependant: &Name, other: &Name) -> bool {
        self.intent.services.get(dependant).is_some_and(|service| {
            let rules = &service.spec.placement;
            service.problem.is_some() && (rules.near.contains(other) || rules.after.contains(other))
        })
    }

    fn services_where(&self, predicate: impl Fn(&Service) -> bool) -> Vec<Name> {
        self.intent
            .services
            .iter()
            .filter(|(_, service)| predicate(service))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// The services that a change of this node affects: first those on it, then those that may want a slot there.
    pub(in crate::state) fn services_affected_by(&self, node: NodeId) -> Vec<Name> {
        let placements = self.intent.placements.iter().chain(&self.intent.leaving);
        let on_node: BTreeSet<Name> = placements
            .filter(|(_, placed)| placed.contains_key(&node))
            .map(|(name, _)| name.clone())
            .collect();
        let others = self
            .waiting_or_global_services()
            .into_iter()
            .filter(|name| !on_node.contains(name));
        on_node.iter().cloned().chain(others).collect()
    }

    /// After a node changes, moves the slots that it may no longer keep and retries unplaced ones.
    pub(in crate::state) fn place_after_node_change(&mut self, index: u64, node: NodeId) {
        let names = self.services_affected_by(node);
        if self.intent.nodes.get(&node).is_some_and(|node| !node.down) {
            return self.place_all(index, names);
        }

        // The lost slots are known, so hundreds of services can share one board instead of each scanning all nodes.
        let mut board = None;
        self.place_with_dependants(names, |state, name| {
            let current = board.get_or_insert_with(|| NodeBoard::new(&state.intent.nodes, &state.loads));
            state.refill(index, name, current).unwrap_or_else(|| {
                // Full placement does not update the board.
                board = None;
                state.place(index, name)
            })
        });
    }

    /// Like [`State::place_after_node_change`], for a new role or host name, both of which constraints can name.
    pub(in crate::state) fn place_after_role_or_name_change(&mut self, index: u64, node: NodeId) {
        let rules = Rules::of(&self.intent);
        if rules.spares_replica_files {
            self.place_sparing_files(index, self.services_affected_by(node));
        } else if rules.places_after_role_or_name_change {
            self.place_after_node_change(index, node);
        }
    }

    /// Like [`State::place_all`], for events that are not aimed at these services. They drive no replica
    /// off its files.
    pub(in crate::state) fn place_sparing_files(&mut self, index: u64, names: impl IntoIterator<Item = Name>) {
        self.place_with_dependants(names, |state, name| {
            let is_spared = Rules::of(&state.intent).spares_replica_files && state.would_be_driven_off_files(name);
            !is_spared && state.place(index, name)
        });
    }

    /// Whether a replica writes files on a node that its constraints now exclude. Whoever demotes a manager does not
    /// mean to restart a database on an empty volume, so such a service is left alone.
    fn would_be_driven_off_files(&self, name: &Name) -> bool {
        let intent = &*self.intent;
        let (Some(service), Some(placed)) = (intent.services.get(name), intent.placements.get(name)) else {
            return false;
        };
        let has_files = volumes::templates(service)
            .any(|spec| writes_files(intent, name, spec) || spec.run().mounts.iter().any(is_unnamed_volume));
        if !has_files || service.spec.mode == Mode::Global {
            return false;
        }

        let request = self.placement_request(name, service);
        let check = placement::NodeCheck::new(&request);
        placed.keys().any(|&id| {
            intent.nodes.get(&id).is_some_and(|node| {
                let host = CandidateNode {
                    id,
                    node,
                    others: self.load(id),
                    avoid: false,
                };
                !check.is_within_constraints(&host)
            })
        })
    }

    /// Retries unplaced slots after a node's resources were freed.
    pub(in crate::state) fn place_waiting(&mut self, index: u64) {
        self.place_all(index, self.waiting_services());
    }

    pub(in crate::state) fn waiting_services(&self) -> Vec<Name> {
        self.services_where(|service| service.problem.is_some())
    }

    /// Retries unplaced slots, and places global services.
    pub(in crate::state) fn place_missing(&mut self, index: u64) {
        self.place_all(index, self.waiting_or_global_services());
    }

    pub(in crate::state) fn waiting_or_global_services(&self) -> Vec<Name> {
        self.services_where(|service| service.problem.is_some() || service.spec.mode == Mode::Global)
    }
}
