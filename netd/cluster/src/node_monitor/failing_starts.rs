//! Moves a task that keeps failing at its start, since its node may be the cause, as with a CPU that lacks an instruction.

use std::{collections::BTreeMap, time::Duration};

use model::{EndpointId, Intent, NodeId, api::TaskStatus, spec::Mode};

use super::AVOID_RETRY;
use crate::{job, moves, state::Command, stored::Rules};

/// When the leader has last tried to move each such task.
#[derive(Debug, Default)]
pub struct FailingStarts(BTreeMap<(EndpointId, NodeId), Duration>);

impl FailingStarts {
    /// Returns the command that moves the task, if one is due. The log refuses it while no other node takes the task,
    /// and within ten minutes of its last such move.
    ///
    /// `runs_elsewhere` says whether another task of the service runs stably. Without one, the cause is more likely
    /// the program or its database. Only the lowest slot then moves, or all would pile up on one node.
    pub fn handle_report(
        &mut self,
        now: Duration,
        intent: &Intent,
        (node, task): (NodeId, &EndpointId),
        status: &TaskStatus,
        runs_elsewhere: impl FnOnce() -> bool,
    ) -> Option<Command> {
        let attempts = status.attempts_of_failing_start?;
        let (name, slot) = task.slot()?;
        let service = intent.services.get(&name)?;
        self.0.retain(|_, tried| now < *tried + AVOID_RETRY);
        if self.0.contains_key(&(task.clone(), node)) || !intent.slots(&name, node)?.contains(slot) {
            return None;
        }

        // An update judges the failures of its tasks itself.
        let is_updating = service.rollout.as_ref().is_some_and(|rollout| rollout.is_moving());
        let is_current = status.generation == service.template(slot).1 && !job::is_final(service, slot, status);
        if !is_current || is_updating || intent.nodes.len() < 2 || !Rules::of(intent).paces_moves {
            return None;
        }
        if service.spec.mode == Mode::Global
            || moves::has_files(intent, &name, service, slot)
            || moves::is_tied_to_others(intent, &name, service)
        {
            return None;
        }

        let placed = intent.placements.get(&name)?.values();
        let lowest = placed.filter_map(|slots| slots.iter().next()).min();
        if lowest != Some(slot) && !runs_elsewhere() {
            return None;
        }
        self.0.insert((task.clone(), node), now);
        Some(Command::AvoidAfterFailures {
            service: name,
            node,
            slot,
            attempts,
        })
    }
}
