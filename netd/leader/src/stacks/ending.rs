//! Ends a deployment: counts its tasks, explains a failure, and clears up after it.

use std::{collections::BTreeSet, time::Duration};

use cluster::state::Command;
use model::{
    ApiError, Code, Intent, Name,
    api::{DeploymentState, DeploymentView, FileKind, LogLine, LogsRequest, TaskState},
};
use netd_deployments::{
    deploy::{Change, Event, Plan, PlannedService, Stage, unmarked},
    logins::{OWNER_LABEL, credentials_of},
    plan_rollback,
    waits::{Observation, describe_awaited, service_progress},
};
use netd_util::{clock::unix_ms, shell::Word, text::list_at_most};
use tokio::time::timeout;

use super::{
    observer::Snapshot,
    store::{self, Head, Work},
};
use crate::{deployments, log_writes::commit, volumes::leader::Leader};

/// The most failed services whose output is shown, and the number of lines for each.
const MAX_OUTPUTS: usize = 3;
const OUTPUT_LINES: u64 = 10;
const MAX_LINE_CHARS: usize = 300;
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(4);
/// The most services that one sentence names.
const MAX_NAMED: usize = 10;

/// Ends a deployment with `error`, wherever it stands. The caller holds the stack's lock.
pub(super) async fn abort(leader: &Leader, mut head: Head, error: ApiError) -> Result<DeploymentView, ApiError> {
    head.progress.apply(Event::Failure(None, error));
    match store::read_work(&leader.manager, &head) {
        Ok(Work::Admitted(plan)) => end(leader, head, Some(&plan)).await,
        _ => end(leader, head, None).await,
    }
}

/// Stores the end of a deployment. Without a `plan`, it has never had its turn. The caller holds the stack's lock.
pub(super) async fn end(leader: &Leader, mut head: Head, plan: Option<&Plan>) -> Result<DeploymentView, ApiError> {
    head.view.error.clone_from(&head.progress.error);
    if let Some(plan) = plan {
        let running = count_tasks(leader, &mut head, plan).await?;
        head.show_changes(plan);
        if plan.has_failed(&head.progress) {
            head.view.error = Some(explain_failure(leader, &head, plan, &running).await);
        } else {
            for error in head.progress.failures.clone().into_values().flatten() {
                head.warn(format!("the deployment has gone on, although {}", error.message));
            }
            // The same file then counts as a new deployment, as it must if a tag has moved. But the whole file may yet
            // continue a deployment that has failed.
            let record = deployments::read(&leader.manager, &head.stack);
            if !plan.is_partial || record.is_ok_and(|record| record.open_id == plan.record) {
                deployments::close(&leader.manager, &head.stack).await?;
            }
        }
        pass_on_changes_by_hand(leader, &head, plan).await?;
    }

    head.view.state = match head.view.error {
        Some(_) => DeploymentState::Failed,
        None => DeploymentState::Done,
    };
    tracing::info!(stack = head.stack, state = ?head.view.state, "a deployment has ended");
    remove_unused_files(leader, &head, plan).await;
    store::write_end(&leader.manager, head.clone()).await?;
    Ok(head.view)
}

/// Adds the numbers of the stack's tasks to the view. Returns what each changed service runs now.
async fn count_tasks(leader: &Leader, head: &mut Head, plan: &Plan) -> Result<Vec<String>, ApiError> {
    let snapshot = Snapshot::take(leader);
    let names = Vec::from_iter(plan.services.iter().map(|service| service.name.clone()));
    let observing =
        netd_support::sync::spawn_blocking(move || Vec::from_iter(names.iter().map(|name| snapshot.observe(name))));
    let observed = observing
        .await
        .map_err(|e| ApiError::internal("reading the tasks", e))?;

    let mut running = Vec::new();
    for (service, observed) in plan.services.iter().zip(observed) {
        let name = &service.name;
        let Some(observed) = observed else {
            running.extend((service.before.is_some()).then(|| format!("{name} is removed")));
            continue;
        };
        let tasks = service_progress(&observed.service, &observed.tasks);
        head.view.healthy += tasks.ready;
        head.view.wanted += tasks.wanted;

        if service.change != Change::None && head.progress.stage(name) > Stage::Pending {
            running.push(describe_tasks(service, &observed, tasks.ready, tasks.wanted));
        }
        if service.required.is_none() && tasks.ready < tasks.wanted && !plan.detach {
            let missing = format!("{name} lacks {} of {} tasks", tasks.wanted - tasks.ready, tasks.wanted);
            let lack = match observed.awaited.tasks {
                0 => model::hint::inline(&missing, &format!("netctl service ps {name}")),
                _ => describe_awaited(name, tasks.wanted, &observed.awaited),
            };
            head.warn(lack);
        }
    }
    Ok(running)
}

fn describe_tasks(service: &PlannedService, observed: &Observation, ready: usize, wanted: usize) -> String {
    let name = &service.name;
    let current = &observed.service.service;
    if current.spec.job.is_some() {
        return format!("the job {name} has completed {ready} of {wanted} tasks");
    }
    if wanted == 0 {
        return format!("{name} is stopped");
    }

    let has_rolled_back = service
        .admitted
        .iter()
        .any(|written| unmarked(written).replaces(&current.spec));
    let running = observed
        .tasks
        .iter()
        .filter(|task| task.desired && task.state == TaskState::Running);
    let former = running
        .filter(|task| has_rolled_back || task.generation != current.generation)
        .count();
    match former {
        0 => format!("{name} has {ready} of {wanted} tasks ready"),
        _ => format!("{name} has {ready} of {wanted} tasks ready, {former} with the former specification"),
    }
}

/// Says which services have failed and why, what they have written last, what runs now, and how to go back.
async fn explain_failure(leader: &Leader, head: &Head, plan: &Plan, running: &[String]) -> ApiError {
    let progress = &head.progress;
    let mut errors = Vec::from_iter(progress.error.clone());
    for service in &plan.services {
        if let Some(Some(error)) = progress.failures.get(&service.name) {
            let mut error = error.clone();
            if errors.len() < MAX_OUTPUTS && matches!(error.code, Code::NotConverged | Code::Degraded) {
                let output = timeout(OUTPUT_TIMEOUT, read_last_output(leader, head, service)).await;
                error.message.extend(output.ok().flatten());
            }
            errors.push(error);
        }
    }

    let mut lines = Vec::from_iter(errors.iter().map(|error| error.message.clone()));
    let changed = plan.services.iter().filter(|service| service.change != Change::None);
    let left_out = changed.filter(|service| {
        progress.stage(&service.name) == Stage::Pending && !progress.failures.contains_key(&service.name)
    });
    let left_out = Vec::from_iter(left_out.map(|service| &service.name));
    if running.is_empty() {
        lines.push("this attempt has changed no service".to_owned());
    } else {
        let mut running = running.to_vec();
        running.extend((!left_out.is_empty()).then(|| format!("not changed: {}", list_at_most(&left_out, MAX_NAMED))));
        let skipped = running.len().saturating_sub(2 * MAX_NAMED);
        lines.push(format!("what runs now:\n- {}", running[skipped..].join("\n- ")));
    }

    let mut hints = Vec::from_iter(find_way_back(leader, plan));
    for hint in errors.iter().flat_map(|error| error.hint.lines()) {
        if hints.iter().all(|known| known != hint) {
            hints.push(hint.to_owned());
        }
    }
    let code = errors.first().map_or(Code::NotConverged, |first| first.code);
    // The reason of a single write says nothing about a repeat of the whole request.
    let reason = progress.error.as_ref().map_or("", |error| &error.reason);
    ApiError::new(code, lines.join("\n"), hints.join("\n")).because(reason)
}

/// Returns the last lines of the task that has failed, or else of one that is not ready, as a part of a message.
async fn read_last_output(leader: &Leader, head: &Head, service: &PlannedService) -> Option<String> {
    let name: &Name = match head.progress.stage(&service.name) {
        Stage::PreStart { completed, .. } => &service.steps.get(completed)?.name,
        Stage::Pending | Stage::Stopping => return None,
        _ => &service.name,
    };
    let facts = leader.member.facts();
    let tasks = leader.manager.tasks(name, &facts);
    let failed = tasks
        .iter()
        .filter(|task| task.state.is_failure())
        .min_by_key(|task| task.since_s);
    let unready = || {
        tasks
            .iter()
            .filter(|task| task.desired)
            .min_by_key(|task| (task.health == Some(true), task.since_s))
    };
    let task = failed.or_else(unready)?;

    let request = LogsRequest {
        tail: Some(OUTPUT_LINES),
        // A rollback has started another task in the slot since. The age is in whole seconds, and may be one too high.
        tail_before_ms: (!task.desired).then(|| unix_ms().saturating_sub(task.since_s * 1000) + 1000),
        ..LogsRequest::default()
    };
    let logs = leader
        .manager
        .logs(name, Some(task.slot), &request, &facts, None)
        .await
        .ok()?;
    // The slot's log also has the output of earlier deployments.
    let is_new = |line: &&LogLine| line.node == task.node && line.at_ms.is_none_or(|at| at >= head.admitted_at_ms);
    let lines = logs.lines.iter().filter(is_new);
    let text = String::from_iter(lines.map(|line| format!("\n  | {:.MAX_LINE_CHARS$}", line.line)));
    (!text.is_empty()).then(|| format!("\nthe last output of {} on {}:{text}", task.id, task.hostname))
}

fn find_way_back(leader: &Leader, plan: &Plan) -> Option<String> {
    let command = format!("netctl stack rollback {}", Word(&plan.stack));
    if plan.is_rollback() {
        return Some(format!("to go on: {command}"));
    }
    // If this deployment has changed no running service, a rollback would undo the one before it.
    let record = deployments::read(&leader.manager, &plan.stack).ok()?;
    let intent = leader.intent();
    let can_roll_back =
        record.open_id == plan.record && plan_rollback(&intent, &record).is_ok_and(|undoing| !undoing.steps.is_empty());
    if can_roll_back {
        return Some(format!("to run the services as before: {command}"));
    }
    let mut removed = plan.services.iter().filter(|service| service.change == Change::Remove);
    removed
        .any(|service| !intent.services.contains_key(&service.name))
        .then(|| "to get the removed services back, deploy the former file with --prune".to_owned())
}

/// The waiting requests were derived from the services as they were before. They must not reopen what was closed since.
async fn pass_on_changes_by_hand(leader: &Leader, ended: &Head, plan: &Plan) -> Result<(), ApiError> {
    let intent = leader.intent();
    for mut waiting in store::list_open(&leader.manager, &ended.stack) {
        let Ok(Work::Deploy(request)) = store::read_work(&leader.manager, &waiting) else {
            continue;
        };
        let mut updated = request.clone();
        for (name, service) in &mut updated.services {
            plan.pass_on_changes_by_hand(&ended.progress, &intent, name, service);
        }
        if updated != request {
            store::write(&leader.manager, &mut waiting, Some(&Work::Deploy(updated))).await?;
        }
    }
    Ok(())
}

/// Removes the logins that the stack's services have given up, and the files of a deployment that has never begun.
async fn remove_unused_files(leader: &Leader, head: &Head, plan: Option<&Plan>) {
    let (files, intent) = leader
        .manager
        .store
        .with(|state| (state.files().clone(), state.intent()));
    let owners = BTreeSet::from_iter(
        plan.iter()
            .flat_map(|plan| &plan.services)
            .map(|service| service.name.as_str()),
    );
    let mut unused = BTreeSet::new();
    for (name, file) in files.of(FileKind::Secret) {
        let key = (FileKind::Secret, name.clone());
        let owner = file.spec.labels.get(OWNER_LABEL);
        if owner.is_some_and(|owner| owners.contains(owner.as_str()) || head.needed_files.contains(&key)) {
            unused.insert(key);
        }
    }
    for file in head.created_files.iter().filter(|_| plan.is_none()) {
        let kind = if file.kind == FileKind::Secret.noun() {
            FileKind::Secret
        } else {
            FileKind::Config
        };
        unused.insert((kind, file.name.clone()));
    }

    let mut needed = list_files_in_use(&intent);
    let others = store::list_open(&leader.manager, &head.stack).into_iter();
    needed.extend(
        others
            .filter(|other| other.view.id != head.view.id)
            .flat_map(|other| other.needed_files),
    );
    for (kind, name) in &unused - &needed {
        if let Err(error) = commit(&leader.manager, Command::RemoveFile { kind, name }).await {
            tracing::warn!("an unused {kind} of the stack {} stays: {error}", head.stack);
        }
    }
}

fn list_files_in_use(intent: &Intent) -> BTreeSet<(FileKind, String)> {
    let mut files = BTreeSet::new();
    for service in intent.services.values() {
        files.extend(super::files::list_files(&service.spec));
        files.extend(credentials_of(service).map(|login| (FileKind::Secret, login.clone())));
    }
    files
}
