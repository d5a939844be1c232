//! Scales a service down by the tasks that do not work, so that one which serves is not stopped in their place.

use std::sync::Arc;

use model::{
    Intent, Name,
    intent::{SlotSet, slots},
    spec::Mode,
};

use super::{Applied, Command, CommandRefusal, State};
use crate::{moves, stored::Rules};

impl Command {
    /// Wraps a command that lowers a service's replicas in [`Command::DropFirst`], if some of its tasks are not ready.
    ///
    /// `ready_slots` returns the service's slots that take connections. Slots with files go by their numbers.
    pub fn dropping_unready(self, intent: &Intent, ready_slots: impl FnOnce(&Name) -> SlotSet) -> Command {
        let (name, replicas) = match &self {
            Command::Scale { name, replicas } => (name, *replicas),
            Command::ReplaceService { name, spec, .. } if spec.mode == Mode::Replicated => (name, spec.replicas),
            _ => return self,
        };
        let (Some(service), Some(placed)) = (intent.services.get(name), intent.placements.get(name)) else {
            return self;
        };
        // The slots of a job or an update have rules of their own, and so have those that have ended or are moving.
        let has_own_rules = service.spec.mode == Mode::Global
            || service.spec.job.is_some()
            || service.rollout.as_ref().is_some_and(|rollout| rollout.is_open())
            || intent.jobs.contains_key(name)
            || moves::has_moves(intent, name);
        let placed = slots::union_all(placed.values());
        if has_own_rules || placed.len() <= replicas || !Rules::of(intent).paces_moves {
            return self;
        }

        let ready = ready_slots(name);
        let (_, slots) = slots::split_highest(&slots::minus(&placed, &ready), placed.len() - replicas);
        if ready.is_empty()
            || slots.is_empty()
            || slots.iter().any(|slot| moves::has_files(intent, name, service, slot))
        {
            return self;
        }
        let command = Box::new(self);
        Command::DropFirst { slots, command }
    }
}

impl State {
    pub(super) fn drop_first(
        &mut self,
        index: u64,
        slots: &SlotSet,
        command: &Command,
    ) -> Result<Applied, CommandRefusal> {
        let Some(name) = command.service() else {
            return self.execute(index, command);
        };
        let before = (Arc::clone(&self.intent), self.loads.clone());
        self.unplace_slots(index, name, slots, slots);

        let outcome = self.execute(index, command);
        match outcome {
            // The command itself places nothing if another one has set the same replicas meanwhile.
            Ok(_) => drop(self.place(index, name)),
            Err(_) => (self.intent, self.loads) = before,
        }
        outcome
    }
}
