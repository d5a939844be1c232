//! Turns the decision to roll a failed update back into a command that loosens nothing.

use cluster::state::{Command, GuardedRollback, RolloutEnd};
use model::Intent;
use netd_deployments::guards::rollback::{self, WouldLoosen};

/// Replaces a command that would restore a service's previous specification as it is. Returns any other unchanged.
pub fn keep_guards(intent: &Intent, mut command: Command) -> Command {
    let Command::EndRollout {
        service: name,
        generation,
        end: end @ RolloutEnd::RolledBack,
        message,
    } = &mut command
    else {
        return command;
    };

    // Without a previous specification, or if a rollback itself has failed, the log pauses the rollout.
    let service = intent.services.get(name);
    let updating = service.filter(|service| service.rollout.as_ref().is_some_and(|rollout| !rollout.is_rollback()));
    let Some((service, previous)) = updating.and_then(|service| Some((service, service.previous.as_deref()?))) else {
        return command;
    };

    match rollback::plan(intent, name, &service.spec, previous) {
        Ok(plan) => Command::RollBackTo(GuardedRollback {
            service: name.clone(),
            generation: *generation,
            seen: service.changed,
            spec: plan.spec,
            reason: message.clone(),
            kept: plan.kept,
        }),
        Err(WouldLoosen(guards)) => {
            *end = RolloutEnd::Paused;
            message.push_str(&format!(
                "; it cannot go back without undoing {}",
                guards.join(", and ")
            ));
            command
        }
    }
}
