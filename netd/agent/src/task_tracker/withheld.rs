//! Decides which of this node's slots no runner may start.
//!
//! A *slot* is one numbered place of a service, such as `web.1`, and a *runner* is the program that starts its
//! task. A withheld slot is left out of the runner's assignments, and its status tells the user why.

use cluster::{
    fences, job,
    moves::{Moves, Predecessor},
    recovery::EPOCH,
    volumes,
};
use model::{
    EndpointId, Intent,
    api::{TaskState, TaskStatus},
    intent::Service,
    problem::Problem,
    reasons::{TaskReason, problem_lines, task_messages::WAITS},
    spec::Unplaced,
};

use super::{TaskTracker, slot_generation};

/// Why a slot that this node holds must not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Withheld {
    /// It has ended for good.
    Ended,
    /// It is leaving this node.
    Leaving,
    /// It may have ended for good, but the file that would say so is unreadable.
    Doubted,
    /// Its task has lost an address, or should have another fixed one. The task must end, so that its successor
    /// gets the right address.
    WrongAddress,
    /// It waits for this task to end.
    Behind(Predecessor),
    /// One of its networks requires encryption, which is not on yet.
    Unencrypted,
    /// Its data is being moved or is in doubt, or another task may still write to it.
    Data,
    /// A task of another service is in its way on shared storage.
    SharedStorage,
}

impl TaskTracker {
    /// The last status of a slot that has ended for good, from this node's disk or else from the managers' log.
    pub(super) fn final_status(&self, intent: &Intent, id: &EndpointId) -> Option<TaskStatus> {
        if let Some(status) = self.ended_jobs.get(intent, id) {
            return Some(status);
        }
        if intent.jobs.is_empty() {
            return None;
        }

        let (name, slot) = id.slot()?;
        let state = job::logged_end(intent, &name, slot)?;
        let (_, generation) = intent.services.get(&name)?.template(slot);
        Some(TaskStatus {
            generation,
            ..TaskStatus::of(state)
        })
    }

    /// Returns why a slot must not run, or `None` if it may. `assigned` says that its runner has it already.
    pub fn withheld(
        &self,
        intent: &Intent,
        moves: &mut Moves<'_>,
        id: &EndpointId,
        assigned: bool,
    ) -> Option<Withheld> {
        let me = self.view.me();
        let (name, slot) = id.slot()?;
        let service = intent.services.get(&name)?;
        if self.final_status(intent, id).is_some() {
            return Some(Withheld::Ended);
        }
        if moves.must_stop(&name, me, slot) {
            return Some(Withheld::Leaving);
        }
        if self.has_wrong_address(intent, id, service) {
            return Some(Withheld::WrongAddress);
        }

        let leaving = moves.is_leaving(&name, me, slot);
        let begun = assigned || self.has_live_endpoint(id);
        if self.data_wait(intent, id, begun).is_some() {
            return Some(if leaving { Withheld::Leaving } else { Withheld::Data });
        }

        // An update may bring the slot to other files, so its new task is checked like a first one.
        if !leaving && (!begun || self.awaits_update(intent, id)) && self.shared_storage_wait(intent, id).is_some() {
            return Some(Withheld::SharedStorage);
        }

        // The remaining reasons only delay a start. They stop no task that has begun.
        if begun {
            return None;
        }
        if leaving && service.spec.policies().unplaced == Unplaced::Stop {
            return Some(Withheld::Leaving);
        }
        let (spec, generation) = service.template(slot);
        if self.ended_jobs.may_have_ended(id, generation) {
            return Some(Withheld::Doubted);
        }
        if spec
            .networks
            .iter()
            .any(|network| intent.fields.awaits_encryption(network))
        {
            return Some(Withheld::Unencrypted);
        }
        moves.predecessor(&name, me, slot).map(Withheld::Behind)
    }

    /// Whether the slot has an endpoint, other than that of a task that is stopping or that a reboot has ended.
    fn has_live_endpoint(&self, id: &EndpointId) -> bool {
        self.endpoints
            .table()
            .get(id)
            .is_some_and(|endpoint| !endpoint.draining && endpoint.netns.exists())
    }

    /// Returns why a slot must not touch its data yet, or `None` if it may.
    ///
    /// `begun` says that the slot's task has been assigned or attached already.
    fn data_wait(&self, intent: &Intent, id: &EndpointId, begun: bool) -> Option<volumes::Hold> {
        let me = self.view.me();
        let (name, slot) = id.slot()?;
        if intent.fields.cluster.awaits_survivors && !begun {
            return Some(volumes::Hold::Waiting(format!(
                "{WAITS} for the nodes that have survived the restore"
            )));
        }
        if let Some(rival) = fences::conflicting_writer(intent, &name, slot, me, begun) {
            let host = intent.nodes.get(&rival).map_or("another node", |node| &node.hostname);
            return Some(volumes::Hold::Waiting(format!(
                "{WAITS} until its task on {host} has certainly stopped; {}",
                volumes::describe_end_of_wait(intent, &name, rival)
            )));
        }
        volumes::hold_reason(intent, &name, intent.services.get(&name)?, slot, me)
    }

    /// Whether the slot's runner has last reported a task of another generation than the one that is due.
    fn awaits_update(&self, intent: &Intent, id: &EndpointId) -> bool {
        let reported = self.statuses.borrow().status_or_untaken(id).generation;
        reported != 0 && reported != slot_generation(intent, id)
    }

    fn shared_storage_wait(&self, intent: &Intent, id: &EndpointId) -> Option<volumes::Hold> {
        let (name, slot) = id.slot()?;
        volumes::find_shared_writer(intent, &self.view.facts(), &name, slot, self.view.me())
    }

    fn has_wrong_address(&self, intent: &Intent, id: &EndpointId, service: &Service) -> bool {
        // An address can be lost only on a network with a ledger of single addresses, or by a recovery of the
        // cluster, which raises the revision to at least `EPOCH`.
        if intent.fields.ledgers.is_empty() && intent.revision < EPOCH {
            return false;
        }

        let me = self.view.me();
        let is_fixed = service.spec.has_fixed_ips();
        let table = self.endpoints.table();
        let secondaries = service.networks().filter_map(|network| table.get(&id.on(network)));
        secondaries.chain(table.get(id)).any(|endpoint| {
            endpoint.has_lost_address(intent, me) || (is_fixed && endpoint.lacks_fixed_address(intent, me))
        })
    }

    /// Says what a task or a network waits for, without naming it.
    pub(crate) fn describe_encryption_wait(&self) -> Problem {
        const WAITS: &str = "waits for encryption between nodes";
        match &*self.encryption_wait.borrow() {
            Some(reason) => problem_lines::decode_line(reason).context(WAITS),
            None => Problem::new(WAITS, ""),
        }
    }

    /// Writes into `status` why the slot is withheld. Returns `false` if there is nothing to explain.
    pub(super) fn explain_withheld(
        &self,
        intent: &Intent,
        moves: &mut Moves<'_>,
        id: &EndpointId,
        status: &mut TaskStatus,
    ) -> bool {
        // A slot that returns to this node still has the status of its last task here.
        if !matches!(status.state, TaskState::Accepted | TaskState::Shutdown) {
            return false;
        }

        // In these states, no task runs in the slot.
        let begun = false;
        let mut reason = None;
        let (state, message) = match self.withheld(intent, moves, id, begun) {
            None | Some(Withheld::Ended | Withheld::WrongAddress) => return false,
            Some(Withheld::Leaving) => {
                // The slot will not start here again, so it shows its last end rather than a pending start.
                if status.state == TaskState::Accepted {
                    let last = self.statuses.borrow().last_end(id).cloned();
                    *status = last.unwrap_or_else(|| TaskStatus::of(TaskState::Shutdown));
                }
                return true;
            }
            // Managers that saw the task run before a reboot would ignore an earlier state.
            Some(Withheld::Doubted) => (
                TaskState::Shutdown,
                "not started, since it may have ended here; try: netctl status".to_owned(),
            ),
            Some(Withheld::Data | Withheld::SharedStorage) => match self
                .data_wait(intent, id, begun)
                .or_else(|| self.shared_storage_wait(intent, id))
            {
                Some(volumes::Hold::Waiting(message)) => {
                    reason = Some(TaskReason::AwaitsData);
                    (status.state, message)
                }
                Some(volumes::Hold::Blocked(message)) => (status.state, message),
                None => (status.state, String::new()),
            },
            Some(Withheld::Unencrypted) => (TaskState::Accepted, self.describe_encryption_wait().to_string()),
            Some(Withheld::Behind(Predecessor { slot, node })) => {
                let hostname = intent.nodes.get(&node).map_or("", |node| &node.hostname);
                (
                    TaskState::Accepted,
                    format!("waits for the task of slot {slot} to end on {hostname}"),
                )
            }
        };

        *status = TaskStatus {
            message,
            reason,
            generation: slot_generation(intent, id),
            ..TaskStatus::of(state)
        };
        true
    }
}
