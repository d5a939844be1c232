//! `docker compose up` starts each container that has stopped, whatever its restart policy.

use model::{
    ApiError, Name,
    api::{TaskState, TaskView},
    spec::Mode,
};
use netd_swarm::service;

use super::scale;
use crate::{
    Run,
    context::{Context, WaitArgs},
    output::stderr,
    wait,
};

/// The tasks of a service that are to run again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ended {
    None,
    Some { living: u32, replicas: u32 },
    All,
}

impl Ended {
    pub(super) async fn read(cx: &Context, name: &Name) -> Result<Ended, ApiError> {
        let (view, tasks) = wait::read_service_and_tasks(cx, name).await?;
        let spec = &view.service.spec;
        if !tasks.is_empty() && tasks.iter().all(|task| !task.desired || task.state.is_end()) {
            return Ok(Ended::All);
        }
        let never_restarts = service::spec(name, spec, &())["TaskTemplate"]["RestartPolicy"]["Condition"] == "none";
        let is_given_up =
            |task: &&TaskView| task.desired && task.state == TaskState::Failed && (task.exhausted || never_restarts);
        Ok(match view.complete + tasks.iter().filter(is_given_up).count() as u32 {
            0 => Ended::None,
            _ if spec.mode == Mode::Global => {
                stderr(&format!(
                    "note: some tasks of {name} have ended; to replace all: netctl service restart {name}\n"
                ));
                Ended::None
            }
            ended => Ended::Some {
                living: spec.replicas.saturating_sub(ended),
                replicas: spec.replicas,
            },
        })
    }

    /// Scaling down removes the ended slots first, while a restart would replace the living tasks too. Scaling up
    /// is not left to the update, whose rollback would then lose replicas.
    pub(super) async fn revive(self, cx: &Context, args: &WaitArgs, name: &Name) -> Run {
        let Ended::Some { living, replicas } = self else {
            return Ok(());
        };
        let removed = scale::to(cx, args, name, living).await;
        scale::to(cx, args, name, replicas).await.and(removed)
    }
}
