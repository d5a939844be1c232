//! Keeps the list of one runner's assignments up to date, and visits only the slots that may differ.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use cluster::{assignment::Slot, task_changes};
use model::{
    Intent, Name, NodeId,
    api::{Assignment, AssignmentChanges},
};

/// What the list should hold for one slot.
pub(super) enum Decision {
    /// This assignment. The slot gets no other visit until the intent's part for it changes.
    Assign(Box<Assignment>),
    /// This assignment, which may end without a change of the intent.
    AssignForNow(Box<Assignment>),
    /// The former assignment, if there is one.
    Keep,
    /// Nothing for now.
    Withhold,
    /// Nothing until the intent's part for the slot changes.
    NotForThisRunner,
}

#[derive(Default)]
pub(super) struct AssignmentList {
    tasks: BTreeMap<(Name, u32), Assignment>,
    /// The slots that each update visits.
    unsettled: BTreeSet<(Name, u32)>,
    /// The node and the intent of the last update. `None` makes the next one visit all slots.
    updated_for: Option<(NodeId, Arc<Intent>)>,
}

impl AssignmentList {
    /// In the order of their services and slots.
    pub(super) fn tasks(&self) -> impl Iterator<Item = &Assignment> {
        self.tasks.values()
    }

    pub(super) fn visit_all_next_time(&mut self) {
        self.updated_for = None;
    }

    /// Makes the list match the slots that `intent` gives to `node`, and returns the difference.
    pub(super) fn update(
        &mut self,
        intent: &Arc<Intent>,
        node: NodeId,
        mut decide: impl FnMut(Slot<'_>) -> Decision,
    ) -> AssignmentChanges {
        let mut changes = AssignmentChanges::new(intent.revision, node);
        for key in self.take_due_slots(intent, node) {
            let (name, number) = (&key.0, key.1);
            let service = intent.services.get(name).filter(|_| intent.holds(name, node, number));
            let decision = match service {
                Some(service) => decide(Slot {
                    name,
                    service,
                    number,
                    is_assigned: self.tasks.contains_key(&key),
                }),
                None => Decision::NotForThisRunner,
            };

            if matches!(
                decision,
                Decision::AssignForNow(_) | Decision::Keep | Decision::Withhold
            ) {
                self.unsettled.insert(key.clone());
            }
            match decision {
                Decision::Assign(task) | Decision::AssignForNow(task) => {
                    if self.tasks.get(&key) != Some(&*task) {
                        changes.changed.push((*task).clone());
                        self.tasks.insert(key, *task);
                    }
                }
                Decision::Keep => {}
                Decision::Withhold | Decision::NotForThisRunner => {
                    changes.removed.extend(self.tasks.remove(&key).map(|task| task.id));
                }
            }
        }
        changes
    }

    fn take_due_slots(&mut self, intent: &Arc<Intent>, node: NodeId) -> BTreeSet<(Name, u32)> {
        let last = self.updated_for.replace((node, intent.clone()));
        let changed = last
            .filter(|(last_node, _)| *last_node == node)
            .and_then(|(_, last_intent)| task_changes::changed_slots(&last_intent, intent, node));
        let mut due = changed.unwrap_or_else(|| {
            let placed = intent.tasks_on(node).map(|(name, _, slot)| (name.clone(), slot));
            placed.chain(self.tasks.keys().cloned()).collect()
        });
        due.append(&mut self.unsettled);
        due
    }
}

#[cfg(test)]
mod tests {
    use cluster::{moves::Moves, testing::ChangingTasks};
    use netd_gossip::facts::Facts;
    use proptest::prelude::*;

    use cluster::assignment::build_assignment;

    use super::*;

    const ME: NodeId = NodeId(1);

    fn update(list: &mut AssignmentList, intent: &Arc<Intent>) -> AssignmentChanges {
        let facts = Facts::default();
        let moves = Moves::new(intent, &facts);
        list.update(intent, ME, |slot| {
            if moves.must_stop(slot.name, ME, slot.number) {
                return Decision::Withhold;
            }
            let task = build_assignment(ME, intent, &slot, &Default::default());
            Decision::Assign(task.into())
        })
    }

    proptest! {
        #[test]
        fn the_changes_add_up_to_the_complete_list(steps in prop::collection::vec(any::<[u8; 3]>(), 1..60)) {
            let mut cluster = ChangingTasks::default();
            let mut list = AssignmentList::default();
            let mut of_runner = BTreeMap::new();

            for step in steps {
                cluster.change(step);
                let intent = Arc::new(cluster.intent.clone());
                let changes = update(&mut list, &intent);
                of_runner.retain(|id, _| !changes.removed.contains(id));
                of_runner.extend(changes.changed.into_iter().map(|task| (task.id.clone(), task)));

                let complete = update(&mut AssignmentList::default(), &intent).changed;
                prop_assert!(list.tasks().eq(&complete));
                prop_assert_eq!(&of_runner, &complete.into_iter().map(|task| (task.id.clone(), task)).collect());
            }
        }
    }
}
