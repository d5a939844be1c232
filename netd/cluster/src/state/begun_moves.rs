//! Records which stop-first moves have begun, and chooses new nodes for the slots that an update replaces.
//!
//! [`crate::moves`] says what the nodes make of that record.

use model::{
    Name, NodeId,
    intent::{
        Placed, SlotSet,
        slots::{intersection, minus, union, union_all},
    },
};

use super::{
    Applied, CommandRefusal, MoveStep, State,
    ended_slots::TaskChange,
    graceful_move::{extract_slots, merge_into},
};
use crate::{moves, placement, stored::Rules};

impl State {
    pub(super) fn step_moves(&mut self, index: u64, step: &MoveStep) -> Result<Applied, CommandRefusal> {
        let name = &step.service;
        self.service(name)?;
        let revision = self.intent.revision;

        let mut begin = step.begin.clone();
        if !step.to.is_empty() {
            begin = union(&begin, &self.reassign(index, name, &step.to));
        }

        let leaving = self.intent.leaving.get(name).cloned().unwrap_or_default();
        let stored = self.intent.fields.cluster.begun_moves.get(name).cloned();
        let mut begun = stored.clone().unwrap_or_default();
        // A task that has stopped must not start again beside its successor.
        extract_slots(&mut begun, &minus(&step.end, &union_all(leaving.values())));
        merge_into(&mut begun, extract_slots(&mut Placed::clone(&leaving), &begin));

        if begun != stored.unwrap_or_default() {
            let all = &mut self.intent_mut(index).fields.cluster.begun_moves;
            if begun.is_empty() {
                all.remove(name);
            } else {
                all.insert(name.clone(), begun);
            }
        }
        Ok(match self.intent.revision == revision {
            true => Applied::Unchanged,
            false => Applied::Done,
        })
    }

    /// Places slots on the nodes in `to`, and lists them as leaving their present ones. Returns those slots.
    fn reassign(&mut self, index: u64, name: &Name, to: &Placed) -> SlotSet {
        let movable = minus(&self.placed_slots(name), &self.ended_slots(name));
        let slots = intersection(&union_all(to.values()), &movable);
        let mut from = Placed::new();
        self.edit_placed(index, name, |placed| {
            from = extract_slots(placed, &slots);
            merge_into(placed, extract_slots(&mut to.clone(), &slots));
        });
        self.edit_leaving(index, name, |leaving| merge_into(leaving, from));

        // A node may have become unfit since the leader chose it.
        self.place(index, name);
        slots
    }

    pub(super) fn forget_moves(&mut self, index: u64, name: &Name) {
        let cluster = &self.intent.fields.cluster;
        if cluster.begun_moves.contains_key(name) || cluster.moves_after_failures.contains_key(name) {
            let cluster = &mut self.intent_mut(index).fields.cluster;
            cluster.begun_moves.remove(name);
            cluster.moves_after_failures.remove(name);
        }
    }

    /// Chooses the node of each slot in an update's next `batch` anew. Returns those that change their node.
    ///
    /// The log does not know everything. So only a slot for which `may_leave` holds moves, and only to a node that
    /// `can_start` a task.
    pub fn choose_nodes(
        &self,
        name: &Name,
        batch: &SlotSet,
        may_leave: impl Fn(u32, NodeId) -> bool,
        can_start: impl Fn(NodeId) -> bool,
    ) -> Placed {
        let intent = &*self.intent;
        let (Some(service), Some(placed)) = (intent.services.get(name), intent.placements.get(name)) else {
            return Placed::new();
        };
        // A rollback must work at once, so it stays where the former image is.
        let Some(rollout) = service.rollout.as_ref().filter(|rollout| !rollout.is_rollback()) else {
            return Placed::new();
        };
        if batch.is_empty() || !Rules::of(intent).paces_moves || moves::is_tied_to_others(intent, name, service) {
            return Placed::new();
        }

        let mut regular = Placed::clone(placed);
        let mut additional = extract_slots(&mut regular, &rollout.surge);
        let leaving = intent.leaving.get(name).cloned().unwrap_or_default();
        merge_into(&mut additional, Placed::clone(&leaving));

        let unsettled = union(&union_all(leaving.values()), &self.ended_slots(name));
        let mut movable = extract_slots(&mut regular.clone(), &minus(batch, &unsettled));
        for (node, slots) in &mut movable {
            *slots = SlotSet::from_iter(slots.iter().filter(|&slot| {
                matches!(
                    TaskChange::between(service.template(slot).0, &service.spec),
                    TaskChange::Replace
                ) && !moves::has_files(intent, name, service, slot)
                    && may_leave(slot, *node)
            }));
        }
        movable.retain(|_, slots| !slots.is_empty());
        if movable.is_empty() {
            return movable;
        }

        let request = self.placement_request(name, service);
        let mut hosts = self.candidate_nodes(name);
        for host in &mut hosts {
            let own = regular.get(&host.id).map_or(0, SlotSet::len);
            host.others.sub(own, service.spec.placement.reserve);
            // The additional tasks are part of the load, but the limits for each node would overlook them.
            let may_be_full = request.limits_tasks_per_node() && additional.contains_key(&host.id);
            host.avoid |= may_be_full || !can_start(host.id);
        }
        placement::respread(&regular, &movable, &hosts, &request)
    }
}
