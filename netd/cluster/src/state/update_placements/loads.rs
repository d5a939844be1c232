//! Keeps each node's total load in step with the placements. A snapshot does not store these totals.

use std::collections::BTreeSet;

use model::{
    Name, NodeId, Shared,
    intent::{Placed, SlotSet},
    spec::Resources,
};

use crate::state::State;

impl State {
    /// The resources that each task of a service reserves.
    pub(in crate::state) fn task_reservation(&self, name: &Name) -> Resources {
        let service = self.intent.services.get(name);
        service
            .map(|service| service.spec.placement.reserve)
            .unwrap_or_default()
    }

    /// Updates the load of each node for a service's new placement.
    pub(in crate::state) fn update_loads(&mut self, before: &Placed, after: &Placed, per_task: Resources) {
        let changed: BTreeSet<&NodeId> = before
            .iter()
            .filter(|(id, slots)| after.get(id).map(SlotSet::len) != Some(slots.len()))
            .map(|(id, _)| id)
            .chain(after.keys().filter(|id| !before.contains_key(id)))
            .collect();
        for id in changed {
            let load = self.loads.entry(*id).or_default();
            load.sub(before.get(id).map_or(0, SlotSet::len), per_task);
            load.add(after.get(id).map_or(0, SlotSet::len), per_task);
            if load.tasks == 0 {
                self.loads.remove(id);
            }
        }
    }

    /// A service's placed slots and its leaving slots.
    pub(super) fn placed_and_leaving(&self, name: &Name) -> Vec<Shared<Placed>> {
        let maps = [&self.intent.placements, &self.intent.leaving];
        maps.into_iter().filter_map(|map| map.get(name).cloned()).collect()
    }

    /// Updates node loads when a service's reservation per task changes.
    pub(in crate::state) fn change_reservation(&mut self, name: &Name, old: Resources, new: Resources) {
        if old == new {
            return;
        }
        let nothing = Placed::new();
        for placed in self.placed_and_leaving(name) {
            self.update_loads(&placed, &nothing, old);
            self.update_loads(&nothing, &placed, new);
        }
    }

    /// Rebuilds the derived fields after reading a snapshot.
    pub(in crate::state) fn rebuild_derived(&mut self) {
        self.loads.clear();
        let intent = self.intent();
        for (name, placed) in intent.placements.iter().chain(&intent.leaving) {
            self.update_loads(&Placed::new(), placed, self.task_reservation(name));
        }

        self.port_ranges.clear();
        self.ports.clear();
        for (name, service) in &intent.services {
            self.hold_ports_of(name, service);
        }
    }
}
