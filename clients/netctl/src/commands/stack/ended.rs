//! Restarts the tasks of a Compose project that have ended for good.
//!
//! `docker compose up` starts each stopped container, whatever its restart policy. `stack deploy --spec
//! compose` does the same, and leaves the running tasks alone.

use model::{
    ApiError, Name,
    api::{TaskState, TaskView},
    spec::Mode,
};
use netd_swarm::service;

use super::scale;
use crate::{
    CommandResult,
    context::{Context, WaitArgs},
    output::stderr,
    wait,
};

/// The tasks of a service that are to run again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ended {
    None,
    /// Only `living` of the `replicas` still run. [`Ended::revive`] restarts the others.
    Some {
        living: u32,
        replicas: u32,
    },
    /// No task runs, so the deployment restarts the whole service.
    All,
}

impl Ended {
    pub(super) async fn read(cx: &Context, name: &Name) -> Result<Ended, ApiError> {
        let (view, tasks) = wait::read_service_and_tasks(cx, name).await?;
        let spec = &view.service.spec;
        if !tasks.is_empty() && tasks.iter().all(|task| !task.desired || task.state.is_end()) {
            // Tasks that were lost with their node start by themselves when it returns.
            let is_waiting = view.service.problem.is_some() && wait::awaited_nodes(cx, name).await?.is_some();
            return Ok(if is_waiting { Ended::None } else { Ended::All });
        }

        let never_restarts = service::spec(name, spec, &())["TaskTemplate"]["RestartPolicy"]["Condition"] == "none";
        let is_given_up =
            |task: &&TaskView| task.desired && task.state == TaskState::Failed && (task.exhausted || never_restarts);
        let ended = view.complete + tasks.iter().filter(is_given_up).count() as u32;
        Ok(match ended {
            0 => Ended::None,
            // A global service cannot be scaled, so single tasks cannot be revived.
            _ if spec.mode == Mode::Global => {
                stderr(&format!(
                    "note: some tasks of {name} have ended; to replace all: netctl service restart {name}\n"
                ));
                Ended::None
            }
            _ => Ended::Some {
                living: spec.replicas.saturating_sub(ended),
                replicas: spec.replicas,
            },
        })
    }

    /// Replaces only the ended tasks, by scaling down and up again: scaling down removes them first.
    ///
    /// A restart would replace the living tasks too. Scaling up is not left to the following update, whose
    /// rollback would then lose replicas.
    pub(super) async fn revive(self, cx: &Context, args: &WaitArgs, name: &Name) -> CommandResult {
        let Ended::Some { living, replicas } = self else {
            return Ok(());
        };

        // Scale up even if scaling down has failed.
        let scaled_down = scale::set_replicas(cx, args, name, living, None).await;
        scale::set_replicas(cx, args, name, replicas, None)
            .await
            .and(scaled_down)
    }
}
