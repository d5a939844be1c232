//! Applies the steps of a rollback.
//!
//! The steps are stored one after another. A service with [two stages](Step::first_stage) gets its second one beside
//! the later steps, because its tasks may need one of those to become ready.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use model::{
    ApiError, Name, ServiceSpec,
    api::{ChangeAnswer, Replace, ServiceInfo, TaskState},
};
use netd_deployments::{Action, Step, has_same_files, second_stage};
use tokio::sync::SetOnce;

use super::{dead_nodes, read_service};
use crate::{
    CommandResult,
    commands::{
        service::wait_for_tasks_to_end,
        stack::{
            depends_on,
            inventory::Inventory,
            report::{self, Report, with_object_name},
        },
    },
    context::{Context, WaitArgs},
    output::{Format, Output, stderr},
    progress::Progress,
    wait::{self, Required, RolloutTarget},
};

/// The images keep their recorded digests. The plan has judged the routes and guards as a whole.
const WRITE_QUERY: &str = "resolve_image=false&take_routes=true&lift_guards=true";

/// The progress of a step with two stages.
struct StagedStep {
    first: ServiceSpec,
    /// The revision of the first stage, or `None` if an earlier step has failed.
    first_revision: SetOnce<Option<u64>>,
    /// The revision of the second stage.
    outcome: SetOnce<Result<u64, ApiError>>,
}

struct Rollback<'a> {
    cx: &'a Context,
    args: &'a WaitArgs,
    cluster: &'a Inventory,
    stages: BTreeMap<&'a Name, StagedStep>,
}

pub(super) async fn apply(
    cx: &Context,
    args: &WaitArgs,
    cluster: &Inventory,
    steps: &[Step],
    report: &mut Report,
) -> CommandResult {
    let mut rollback = Rollback {
        cx,
        args,
        cluster,
        stages: BTreeMap::new(),
    };
    for step in steps {
        let current = cluster.service(&step.name);
        if let Some(first) = current.and_then(|info| step.first_stage(&info.service.spec)) {
            let stages = StagedStep {
                first,
                first_revision: SetOnce::new(),
                outcome: SetOnce::new(),
            };
            rollback.stages.insert(&step.name, stages);
        }
    }

    let second_stages = join_all(rollback.stages.iter().map(async |(name, stages)| {
        if let Some(revision) = stages.first_revision.wait().await {
            let _ = stages
                .outcome
                .set(rollback.store_second_stage(name, &stages.first, *revision).await);
        }
    }));
    let all_steps = async {
        let result = rollback.apply_in_order(steps, report).await;
        // The services whose first stage is stored still get their second one. The others must not be waited for.
        for stages in rollback.stages.values() {
            let _ = stages.first_revision.set(None);
        }
        result
    };
    let (result, _) = tokio::join!(all_steps, second_stages);

    let mut errors = Vec::from_iter(result.err());
    for outcome in rollback.stages.values().filter_map(|stages| stages.outcome.get()) {
        match outcome {
            Ok(revision) => report.revision = report.revision.max(*revision),
            Err(error) => errors.push(error.clone()),
        }
    }
    errors.into_iter().reduce(combine_errors).map_or(Ok(()), Err)
}

fn combine_errors(mut first: ApiError, next: ApiError) -> ApiError {
    first.message = format!("{}\n{}", first.message, next.message);

    let mut hints = Vec::from_iter(first.hint.lines());
    hints.extend(
        next.hint
            .lines()
            .filter(|hint| first.hint.lines().all(|known| known != *hint)),
    );
    first.hint = hints.join("\n");
    first
}

impl Rollback<'_> {
    async fn apply_in_order(&self, steps: &[Step], report: &mut Report) -> CommandResult {
        for step in steps {
            for taker in &step.waits_for {
                self.wait_for_taker(taker, &step.name).await?;
            }
            self.store(step, report).await?;
        }
        Ok(())
    }

    /// Waits until `taker` can serve the routes that `holder` is about to give up.
    async fn wait_for_taker(&self, taker: &Name, holder: &Name) -> CommandResult {
        // The plan has put the taker's step first, so its first stage is stored.
        if let Some(stages) = self.stages.get(taker)
            && let Err(error) = stages.outcome.wait().await
        {
            let message = format!("{holder} keeps its routes until {taker} is rolled back");
            return Err(wait::not_converged(message, &error.hint));
        }

        let info = read_service(self.cx, taker).await?;
        tokio::select! {
            ready = depends_on::wait_for_taker(self.cx, self.args, &info, holder) => ready,
            mut error = dead_nodes::until_blocked(self.cx, taker, &info.service.spec) => {
                error.message.push_str(&format!(", so {holder} keeps its routes"));
                Err(error)
            }
        }
    }

    async fn store(&self, step: &Step, report: &mut Report) -> CommandResult {
        let Rollback { cx, args, .. } = *self;
        let name = &step.name;
        let stages = self.stages.get(name);
        let spec = stages.map_or(&step.spec, |stages| &stages.first);

        // Either request fails if somebody has changed the service since the plan was made.
        let stored = if let Some(current) = self.cluster.service(name) {
            replace_service(cx, current, spec.clone()).await
        } else {
            let netd = cx.client.with_header("if-none-match", "*");
            netd.put(&format!("/v1/services/{name}?{WRITE_QUERY}"), spec).await
        };
        let answer = stored.map_err(with_object_name("service", name))?;
        report.revision = report.revision.max(answer.revision);
        if let Some(stages) = stages {
            let _ = stages.first_revision.set(Some(answer.revision));
        }

        let action = match step.action {
            Action::Recreate => report::Action::Created,
            _ => report::Action::Updated,
        };
        report.add("service", name.to_string(), action, &[]);

        if step.action == Action::Stop {
            let progress = &mut Progress::new(cx.out);
            wait::until_applied(cx, args, answer.revision, progress).await?;
            wait_for_tasks_to_end(cx, name, args, progress).await?;
        }
        Ok(())
    }

    /// Waits until the `first` stage is rolled out, and then stores the second one. Returns its revision.
    async fn store_second_stage(&self, name: &Name, first: &ServiceSpec, revision: u64) -> Result<u64, ApiError> {
        let cx = self.cx;
        if cx.out.format != Format::Name {
            stderr(&format!("waiting until {name} runs with its former files\n"));
        }

        let second = async {
            let latest = tokio::select! {
                latest = self.wait_for_files(name, first, revision) => latest?,
                // The node may only be cut off, and still run a task with the other files.
                error = dead_nodes::until_blocked(cx, name, first) => return Err(error),
            };
            let stored = &latest.service.spec;
            let Some(spec) = second_stage(stored).filter(|_| has_same_files(stored, first)) else {
                let message = "somebody has changed the service during its rollback".to_owned();
                return Err(wait::not_converged(message, &format!("netctl service inspect {name}")));
            };
            let answer = replace_service(cx, &latest, spec).await?;
            if cx.out.format != Format::Name {
                stderr(&format!("service {name} has its former ports, routes and aliases\n"));
            }
            Ok(answer.revision)
        };
        second.await.map_err(|mut error| {
            error.message = format!(
                "the former ports, routes and aliases of {name} stay closed: {}",
                error.message
            );
            error
        })
    }

    /// Waits until the tasks on the living nodes are ready, with the files of the `first` stage.
    /// Returns the service as it is then.
    async fn wait_for_files(&self, name: &Name, first: &ServiceSpec, revision: u64) -> Result<ServiceInfo, ApiError> {
        let cx = self.cx;
        let args = &depends_on::with_time_for_health(self.args, first);
        // Several waits run at once, and their lines of progress would overwrite each other.
        let progress = &mut Progress::new(Output::new(Format::Name));

        wait::until_applied(cx, args, revision, progress).await?;
        // The first stage may have started no rollout, and this target accepts an earlier one that has ended.
        wait::rolled_out(cx, args, name, RolloutTarget::Rollback, progress).await?;
        wait::service_ready(cx, args, name, Required::AtLeastOne, progress).await?;

        // A rollout that tolerates failures also ends if a rule for data has held a task's replacement.
        let (view, tasks) = wait::read_service_and_tasks(cx, name).await?;
        let outdated = tasks.iter().find(|task| {
            task.desired && task.state == TaskState::Running && task.generation != view.service.generation
        });
        if let Some(task) = outdated {
            let message = format!("{} on {} has not been replaced", task.id, task.hostname);
            return Err(wait::not_converged(message, &format!("netctl service ps {name}")));
        }
        read_service(cx, name).await
    }
}

async fn replace_service(cx: &Context, current: &ServiceInfo, spec: ServiceSpec) -> Result<ChangeAnswer, ApiError> {
    let path = format!("/v1/services/{}/update?{WRITE_QUERY}", current.name);
    cx.client.post(&path, &Replace::new(&current.service, spec)).await
}
