//! Gives a node's runner its assignments, as netd's `RunnerWatch` does.

use std::{collections::BTreeMap, sync::Arc};

use cluster::assignment::build_assignment;
use cluster::{fences, job, moves::Moves, volumes};
use model::{EndpointId, Intent, NodeId, api::AssignmentChanges, spec::Unplaced};
use netd_gossip::facts::Facts;

use super::list::{AssignmentList, Decision};

#[derive(Default)]
pub(crate) struct Assignments {
    list: AssignmentList,
    /// The slots that wait for a writer on shared storage, each with its message.
    pub(crate) withheld: BTreeMap<EndpointId, String>,
}

impl Assignments {
    /// `is_outdated` says whether the runner has last reported another generation of a slot than the given one.
    pub(crate) fn update(
        &mut self,
        intent: &Arc<Intent>,
        facts: &Facts,
        node: NodeId,
        is_outdated: impl Fn(&EndpointId, u64) -> bool,
    ) -> AssignmentChanges {
        let mut moves = Moves::new(intent, facts);
        self.withheld.clear();
        self.list.update(intent, node, |slot| {
            let must_stop = job::logged_end(intent, slot.name, slot.number).is_some()
                || moves.must_stop(slot.name, node, slot.number)
                || fences::conflicting_writer(intent, slot.name, slot.number, node, slot.is_assigned).is_some()
                || volumes::hold_reason(intent, slot.name, slot.service, slot.number, node).is_some();
            let is_leaving = moves.is_leaving(slot.name, node, slot.number);
            let must_not_begin = (is_leaving && slot.service.spec.policies().unplaced == Unplaced::Stop)
                || moves.predecessor(slot.name, node, slot.number).is_some();
            if must_stop || (must_not_begin && !slot.is_assigned) {
                return Decision::Withhold;
            }

            let id = EndpointId::task(slot.name, slot.number);
            let is_new_task = !slot.is_assigned || is_outdated(&id, slot.service.template(slot.number).1);
            if is_new_task
                && !is_leaving
                && let Some(volumes::Hold::Waiting(why)) =
                    volumes::find_shared_writer(intent, facts, slot.name, slot.number, node)
            {
                self.withheld.insert(id, why);
                return Decision::Withhold;
            }
            Decision::Assign(Box::new(build_assignment(node, intent, &slot, &BTreeMap::new())))
        })
    }
}
