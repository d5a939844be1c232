//! Gives a node's runner its assignments, as netd's `RunnerWatch` does.

use std::{collections::BTreeMap, sync::Arc};

use cluster::{job, moves::Moves, rows::Facts, volumes};
use model::{Intent, NodeId, api::AssignmentChanges, spec::Unplaced};

use super::{
    build::build_assignment,
    list::{AssignmentList, Decision},
};

#[derive(Default)]
pub(crate) struct Assignments(AssignmentList);

impl Assignments {
    pub(crate) fn update(&mut self, intent: &Arc<Intent>, facts: &Facts, node: NodeId) -> AssignmentChanges {
        let mut moves = Moves::new(intent, facts);
        self.0.update(intent, node, |slot| {
            let must_stop = job::logged_end(intent, slot.name, slot.number).is_some()
                || moves.must_stop(slot.name, node, slot.number)
                || volumes::hold_reason(intent, slot.name, slot.service, slot.number, node).is_some();
            let is_leaving = moves.is_leaving(slot.name, node, slot.number)
                && slot.service.spec.policies().unplaced == Unplaced::Stop;
            let must_not_begin = is_leaving || moves.predecessor(slot.name, node, slot.number).is_some();

            if must_stop || (must_not_begin && !slot.is_assigned) {
                return Decision::Withhold;
            }
            Decision::Assign(Box::new(build_assignment(node, intent, &slot, &BTreeMap::new())))
        })
    }
}
