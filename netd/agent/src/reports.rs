//! Takes the runners' reports, and reports this node's state and that of its tasks to the managers.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use model::{
    ApiError, Code, EndpointId, Intent,
    api::{TaskState, TaskStatus},
    intent::Availability,
};
use netd_rpc::message::NodeReport;

use crate::{
    Agent,
    handover::desired_runner,
    hardware,
    local_tasks::is_placed_on,
    runner_presence::{RunnerName, missing_runner_hint, runner_label},
};

/// Delay before a report, to coalesce a burst of changes.
const REPORT_DELAY: Duration = Duration::from_millis(5);
/// Most bytes in the texts of a run, which every report repeats.
const MAX_RUN_TEXT: usize = 1024;

impl Agent {
    /// Reports the kernel's progress and the task states to the managers.
    pub(crate) async fn report(self: Arc<Self>) {
        let (mut reconciled, mut tasks, mut intent) =
            (self.reconciled.clone(), self.tasks.subscribe(), self.intent.clone());
        let (mut holding, mut addresses) = (self.holding.subscribe(), self.addresses.subscribe());
        let mut unnamed = self.names.problems();
        let runners = &self.runners;
        let mut runner = runners.changes();
        loop {
            runner.mark_unchanged();
            let time = Instant::now();
            let deadline = runners.next_deadline(time);
            let now = reconciled.borrow_and_update().clone();
            let placed = intent.borrow_and_update().clone();
            // Forget the tasks of removed services.
            self.tasks.send_if_modified(|t| {
                t.prune(&placed, self.me);
                false
            });
            let (mut current, past) = tasks.borrow_and_update().report(&placed, self.me);
            for (id, status) in &mut current {
                match self.ended_jobs.get(&placed, id) {
                    Some(end) => *status = end,
                    None => self.explain_wait(&placed, id, status, time),
                }
            }
            let mut problems = now.problems.clone();
            problems.extend(self.missing_runners(&placed, current.keys().cloned()));
            problems.extend(runners.problems());
            problems.extend(now.endpoints.iter().map(|(id, why)| format!("endpoint {id}: {why}")));
            unnamed.mark_unchanged();
            problems.extend(self.nameless());
            self.to_manager.report(NodeReport {
                applied: now.applied,
                problems,
                tasks: current,
                past,
                held: now.held.clone(),
                holds: holding.borrow_and_update().clone(),
                machine: hardware::describe(addresses.borrow_and_update().data_path),
                datapath: self.reconciler.chosen().why.clone(),
                // Tasks that run here go on without a runner.
                idle: runners.all_missing(time) && !self.endpoints().all().values().any(|e| e.slot.is_some()),
            });
            let r = tokio::select! {
                () = tokio::time::sleep_until(deadline.unwrap_or(time).into()), if deadline.is_some() => Ok(()),
                r = runner.changed() => r,
                r = holding.changed() => r,
                r = unnamed.changed() => r,
                r = addresses.changed() => r,
                r = reconciled.changed() => r,
                r = tasks.changed() => r,
                r = intent.changed() => r,
            };
            if r.is_err() {
                return;
            }
            // Coalesce a burst of changes into one report.
            tokio::time::sleep(REPORT_DELAY).await;
        }
    }

    /// Puts the runner that a task waits for into its status.
    fn explain_wait(&self, intent: &Intent, id: &EndpointId, status: &mut TaskStatus, now: Instant) {
        let reporter = self.tasks.borrow().runner(id).cloned();
        if status.state != TaskState::Accepted
            && reporter != desired_runner(intent, id)
            && self.slot_holder(id).is_none()
        {
            // The status is that of the former runner's task. The generation tells managers that a new one follows.
            let template = id
                .slot()
                .and_then(|(name, slot)| Some(intent.services.get(&name)?.template(slot)));
            *status = TaskStatus {
                generation: template.map_or(0, |(_, generation)| generation),
                ..TaskStatus::of(TaskState::Accepted)
            };
        }
        if !status.state.is_end()
            && let Some(why) = self.waits_for_runner(intent, id, now)
        {
            status.message = why;
        }
    }

    /// One problem for each runner that is needed here but missing, and those that the runners report.
    pub fn runner_problems(&self) -> Vec<String> {
        let intent = self.intent();
        let tasks = intent
            .tasks_on(self.me)
            .map(|(name, _, slot)| EndpointId::task(name, slot));
        [self.missing_runners(&intent, tasks), self.runners.problems()].concat()
    }

    fn missing_runners(&self, intent: &Intent, tasks: impl Iterator<Item = EndpointId>) -> Vec<String> {
        let (me, now) = (self.me, Instant::now());
        let Some(node) = intent.nodes.get(&me).filter(|n| n.availability == Availability::Active) else {
            return Vec::new();
        };
        let mut needed: BTreeSet<RunnerName> = tasks.map(|id| self.acting_runner(&id)).collect();
        // A node without any runner gets no tasks, so none would show the lack.
        if needed.is_empty() && self.runners.all_missing(now) {
            let specs = intent.services.values().map(|s| &s.spec);
            needed.extend(specs.filter(|s| s.has_tasks()).map(|s| s.runner.clone()).min());
        }
        let problem = |runner| {
            let (name, host, advice) = (runner_label(runner), &node.hostname, missing_runner_hint(runner));
            format!(
                "{name} does not run on {host}, so none of its tasks starts there; {advice}, or netctl node pause {me}"
            )
        };
        needed
            .iter()
            .filter(|runner| self.runners.is_missing(runner, now))
            .map(problem)
            .collect()
    }

    /// Records a runner's task report, which decides whether the task's endpoints get new connections.
    pub fn record_task_report(&self, id: EndpointId, mut status: TaskStatus) -> Result<(), ApiError> {
        self.check_known(&id)?;
        self.complete_run(&id, &mut status)?;
        let runner = self.acting_runner(&id);
        let keep = usize::try_from(self.intent().settings.task_history_limit).unwrap_or(usize::MAX);
        let mut recorded = Ok(());
        self.tasks.send_if_modified(|t| {
            t.assign(&id, runner);
            recorded = t.record(&id, status.clone(), keep);
            recorded.is_ok()
        });
        recorded?;
        let changed = self
            .endpoints()
            .record_status(&self.intent(), &id, &status)
            .map_err(|e| ApiError::internal("the endpoints on disk", e))?;
        if changed {
            self.publish_now(&id);
            self.endpoints_changed();
        }
        self.ended_jobs
            .record(&self.intent(), self.me, &id, &status)
            .map_err(|e| ApiError::internal("storing the end of a job's task", e))
    }

    /// Checks a report's run, and adds the task's addresses.
    fn complete_run(&self, id: &EndpointId, status: &mut TaskStatus) -> Result<(), ApiError> {
        let intent = self.intent();
        // A manager of 0.1 could not read the report. None exists beside a service with `run`.
        let service = id.slot().and_then(|(name, _)| intent.services.get(&name));
        status
            .run
            .take_if(|_| service.is_none_or(|service| service.spec.run.is_none()));
        let Some(run) = &mut status.run else {
            return Ok(());
        };
        let is_id = run.id.len() == 25 && run.id.bytes().all(|b| b.is_ascii_digit() || b.is_ascii_lowercase());
        if !is_id || run.service_id.len() + run.image.len() + run.container_id.len() > MAX_RUN_TEXT {
            return Err(ApiError::new(
                Code::Invalid,
                format!(
                    "{id}: the run {:.32} has a bad id, or more than {MAX_RUN_TEXT} bytes of text",
                    run.id
                ),
                "use 25 characters of a-z0-9 as its id",
            ));
        }
        let endpoints = self.endpoints().group(id);
        let addresses = endpoints.into_values().filter_map(|endpoint| {
            let (network, offset) = (intent.networks.get(&endpoint.network)?, endpoint.offset);
            let both = [Some(IpAddr::V4(network.v4(offset))), network.v6(offset).map(IpAddr::V6)];
            Some((endpoint.network, both.into_iter().flatten().collect()))
        });
        run.addresses = addresses.collect();
        Ok(())
    }

    /// Whether a task is running, according to its runner.
    pub(crate) fn task_runs(&self, id: &EndpointId) -> Option<bool> {
        self.tasks.borrow().get(id).map(|t| t.state == TaskState::Running)
    }

    /// Refuses an id that is not placed here, not attached, and not that of a task that is still stopping.
    fn check_known(&self, id: &EndpointId) -> Result<(), ApiError> {
        let attached = self.endpoints().get(id).is_some();
        if attached || is_placed_on(&self.intent(), self.me, id) || self.task_runs(id).is_some() {
            return Ok(());
        }
        let refusal = ApiError::new(
            Code::NotFound,
            format!("no task or endpoint {id} on this node"),
            "netctl task ls",
        );
        Err(refusal.because("not_placed_here").about("task", id))
    }
}
