//! Waits until a change has taken effect on every live node and in a service's tasks.
//!
//! netd answers a write as soon as it is committed, with its *revision*: its position in the cluster's
//! history. Nodes apply it later, so a command that was not given `--detach` then polls with
//! [`until_applied`], [`service_ready`], [`service_steady`] or [`rolled_out`]. A timeout ends only the
//! wait, not the change.
//!
//! [`nodes_progress`], [`service_progress`] and [`rollout_progress`] evaluate the responses, without I/O.

mod dead_nodes;
mod guards;
mod job;

use std::{collections::BTreeSet, sync::Mutex, time::Duration};

use model::{
    ApiError, Code, EndpointId, Name, NodeId,
    api::{AwaitedNodes, BackendView, Convergence, NodeProgress, ServiceView, TaskState, TaskView},
    intent::RolloutState,
    reasons::BackendReason,
    spec::Mode,
};
use netd_util::{Backoff, IgnorePoison};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, sleep_until},
};

use crate::{
    context::{Context, WaitArgs},
    crash_loop::{Stability, WatchedTasks},
    progress::Progress,
};

pub(crate) use dead_nodes::{Required, awaited_nodes, check_tasks_ended};
pub(crate) use guards::{until_enforced, until_service_guarded, warn_of_missing_guards};

const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A running task is expected to listen on all its ports within this time.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(60);

/// How far a revision has spread among the nodes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NodesProgress {
    /// Every live node has applied the revision.
    pub(crate) done: bool,
    /// Live nodes that have applied it.
    pub(crate) have: usize,
    pub(crate) living: usize,
    /// Live nodes that lag, each with its message.
    pub(crate) lag: Vec<String>,
    /// Dead nodes, which are reported to the user but not waited for.
    pub(crate) dead: Vec<String>,
}

pub(crate) fn nodes_progress(convergence: &Convergence) -> NodesProgress {
    let label = |node: &NodeProgress| format!("{} ({})", node.id, node.hostname);
    let living: Vec<&NodeProgress> = convergence.nodes.iter().filter(|node| node.living).collect();
    let lag: Vec<String> = living
        .iter()
        .filter(|node| node.applied < convergence.revision)
        .map(|node| {
            let mut text = format!(
                "{} has applied {} of {}",
                label(node),
                node.applied,
                convergence.revision
            );
            if !node.problems.is_empty() {
                text.push_str(": ");
                text.push_str(&node.problems.join("; "));
            }
            text
        })
        .collect();

    NodesProgress {
        done: convergence.converged,
        have: living.len() - lag.len(),
        living: living.len(),
        lag,
        dead: convergence
            .nodes
            .iter()
            .filter(|node| !node.living && !node.still_serves)
            .map(label)
            .collect(),
    }
}

/// How close a service is to its requested state.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ServiceProgress {
    /// The requested number of endpoints accept new connections, and no unwanted task runs.
    pub(crate) done: bool,
    /// Endpoints that take new flows.
    pub(crate) ready: usize,
    /// The replica count, or the number of attached endpoints for a service without a command.
    pub(crate) wanted: usize,
    /// Why it is not done, a line each.
    pub(crate) lag: Vec<String>,
    /// Only a listener is missing, and it is too late to expect one.
    pub(crate) hopeless: bool,
    /// The service is a job, and `ready` counts its completed tasks.
    pub(crate) job: bool,
}

/// Compares a service with its requested state. If `tasks` is empty, its backends alone determine `ready`.
pub(crate) fn service_progress(service: &ServiceView, tasks: &[TaskView]) -> ServiceProgress {
    let spec = &service.service.spec;
    if spec.job.is_some() {
        return job::progress(service, tasks);
    }

    // A task on two networks has two backends, but counts once.
    let mut endpoints: Vec<_> = service
        .backends
        .iter()
        .map(|backend| backend.unit(&service.name))
        .collect();
    endpoints.sort_unstable();
    endpoints.dedup();
    let ready = endpoints
        .iter()
        .filter(|endpoint| is_endpoint_ready(service, tasks, endpoint))
        .count();
    let wanted = if spec.has_tasks() {
        count_wanted_tasks(service, tasks)
    } else {
        endpoints.len()
    };
    let draining: Vec<_> = service
        .backends
        .iter()
        .filter(|backend| is_draining(service, tasks, backend))
        .collect();

    // The service's own problem does not count as lag of its tasks: it may only name a volume left behind.
    let mut lag = Vec::from_iter(service.trouble());
    let service_problems = lag.len();
    add_task_lag(&mut lag, service, tasks, &draining);
    let are_tasks_ready = ready >= wanted && lag.len() == service_problems;

    // Report a port without a listener only once nothing else explains it.
    let missing_listener = if spec.ports_optional { None } else { service.silence() };
    let listens = missing_listener.is_none();
    let mut hopeless = false;
    if are_tasks_ready && let Some(message) = missing_listener {
        lag.push(message);
        hopeless = tasks
            .iter()
            .any(|task| runs_as_desired(task) && task.since_s >= LISTEN_TIMEOUT.as_secs());
    }

    let running = tasks.iter().filter(|task| runs_as_desired(task)).count();
    let has_leftovers = !draining.is_empty() || tasks.iter().any(has_yet_to_stop);
    let are_tasks_settled = !spec.has_tasks() || (running >= wanted && !has_leftovers);
    ServiceProgress {
        done: ready >= wanted && are_tasks_settled && listens,
        hopeless,
        job: false,
        ready: ready.min(wanted),
        wanted,
        lag,
    }
}

/// Like [`service_progress`], for a wait: it leaves out the backends on dead nodes, and the `excused` replicas.
fn progress_on_living_nodes(
    mut service: ServiceView,
    tasks: &[TaskView],
    excused: Option<&AwaitedNodes>,
) -> ServiceProgress {
    // A dead node cannot announce the end of its tasks, so their backends stay listed until it returns.
    let is_needed = |backend: &BackendView| {
        let mut placed_there = tasks.iter().filter(|task| task.desired && task.node == backend.node);
        placed_there.any(|task| Some(task.slot) == backend.slot)
    };
    service
        .backends
        .retain(|backend| !backend.has_reason(BackendReason::NodeDown) || is_needed(backend));

    let Some(excused) = excused else {
        return service_progress(&service, tasks);
    };
    service.service.problem = None;
    service.service.spec.replicas = service.service.spec.replicas.saturating_sub(excused.tasks);
    service.wanted = service.wanted.saturating_sub(excused.tasks);

    let mut progress = service_progress(&service, tasks);
    progress.wanted += excused.tasks as usize;
    progress
}

fn runs_as_desired(task: &TaskView) -> bool {
    task.desired && task.state == TaskState::Running
}

fn has_yet_to_stop(task: &TaskView) -> bool {
    !task.desired && task.state <= TaskState::Running
}

/// Whether all backends of an endpoint take connections, and its task, if it has one, is running.
fn is_endpoint_ready(service: &ServiceView, tasks: &[TaskView], endpoint: &(NodeId, EndpointId)) -> bool {
    let (node, id) = endpoint;
    let mut backends = service
        .backends
        .iter()
        .filter(|backend| backend.unit(&service.name) == *endpoint);
    // An endpoint may be ready while its command is crash-looping.
    let mut own_tasks = tasks
        .iter()
        .filter(|task| task.desired && task.node == *node && task.id == *id);
    backends.all(|backend| backend.in_use) && own_tasks.all(|task| task.state == TaskState::Running)
}

/// Counts the tasks that should run. Those that have succeeded and will not restart are left out.
fn count_wanted_tasks(service: &ServiceView, tasks: &[TaskView]) -> usize {
    let requested = match service.service.spec.mode {
        Mode::Replicated => service.service.spec.replicas as usize,
        Mode::Global => service.wanted as usize,
    };
    let complete = tasks
        .iter()
        .filter(|task| task.desired && task.state == TaskState::Complete)
        .count();
    requested.saturating_sub(complete.max(service.complete as usize))
}

/// Whether `backend` belongs to a task that is no longer desired.
fn is_draining(service: &ServiceView, tasks: &[TaskView], backend: &BackendView) -> bool {
    let (node, id) = backend.unit(&service.name);
    let has_task = tasks.iter().any(|task| task.id == id);
    has_task
        && !tasks
            .iter()
            .any(|task| task.desired && task.node == node && task.id == id)
}

/// Adds a line for each task that has yet to start or stop. If `lag` stays empty, lists the unused backends.
fn add_task_lag(lag: &mut Vec<String>, service: &ServiceView, tasks: &[TaskView], draining: &[&BackendView]) {
    for task in tasks {
        if task.desired && !matches!(task.state, TaskState::Running | TaskState::Complete) {
            lag.push(format!("{} on {}: {}", task.id, task.hostname, task_summary(task)));
        } else if has_yet_to_stop(task) {
            lag.push(format!("{} on {} is not stopped yet", task.id, task.hostname));
        }
    }

    for backend in draining {
        let (_, task) = backend.unit(&service.name);
        let line = format!("{task} on {} is not stopped yet", backend.hostname);
        if !lag.contains(&line) {
            lag.push(line);
        }
    }

    if lag.is_empty() {
        for backend in service.backends.iter().filter(|backend| !backend.in_use) {
            let why = backend.why.as_deref().unwrap_or("not ready yet");
            lag.push(format!("{} on {}: {why}", backend.endpoint, backend.hostname));
        }
    }
}

/// A task's state and message.
pub(crate) fn task_summary(task: &TaskView) -> String {
    let state = crate::words::state_word(task.state);
    if task.message.is_empty() {
        state.to_owned()
    } else {
        format!("{state}, {}", task.message)
    }
}

/// A deadline with polling backoff.
pub(crate) struct Poller {
    begin: Instant,
    end: Instant,
    backoff: Backoff,
    /// Catches Ctrl-C, to tell the user that the change continues without the wait.
    interrupt: Option<Signal>,
}

impl Poller {
    pub(crate) fn new(timeout: Duration) -> Self {
        let begin = Instant::now();
        Poller {
            begin,
            end: begin + timeout,
            backoff: Backoff::new(FIRST_POLL_INTERVAL, MAX_POLL_INTERVAL),
            interrupt: signal(SignalKind::interrupt()).ok(),
        }
    }

    /// Restarts the timeout after progress.
    pub(crate) fn extend(&mut self, timeout: Duration) {
        self.end = Instant::now() + timeout;
        self.backoff.reset();
    }

    /// Ensures that at least `least` remains.
    pub(crate) fn grant(&mut self, least: Duration) {
        self.end = self.end.max(Instant::now() + least);
    }

    /// Returns the time waited so far, rounded down to a tenth of a second for messages.
    pub(crate) fn waited(&self) -> Duration {
        let tenths = self.begin.elapsed().as_millis() / 100;
        Duration::from_millis(u64::try_from(tenths).unwrap_or_default() * 100)
    }

    /// Whether the user has pressed Ctrl-C since this poller's last wait.
    pub(crate) async fn was_interrupted(&mut self) -> bool {
        match &mut self.interrupt {
            Some(interrupt) => tokio::time::timeout(Duration::ZERO, interrupt.recv()).await.is_ok(),
            None => false,
        }
    }

    /// Sleeps until the next poll. Returns `false` on timeout or Ctrl-C.
    pub(crate) async fn wait(&mut self) -> bool {
        if Instant::now() >= self.end {
            return false;
        }
        let until = self.end.min(Instant::now() + self.backoff.next_delay());
        match &mut self.interrupt {
            Some(interrupt) => tokio::select! {
                _ = interrupt.recv() => false,
                () = sleep_until(until) => true,
            },
            None => {
                sleep_until(until).await;
                true
            }
        }
    }
}

/// Waits until every living node has applied `revision`. The others are named on standard error.
///
/// # Errors
/// [`Code::NotConverged`] naming the living nodes that lag.
pub(crate) async fn until_applied(
    cx: &Context,
    args: &WaitArgs,
    revision: u64,
    progress: &mut Progress,
) -> Result<NodesProgress, ApiError> {
    let convergence = poll_until_converged(cx, args, revision, progress).await?;
    note_absent_nodes(&convergence, progress);
    Ok(nodes_progress(&convergence))
}

/// Names the nodes that were not waited for, and the guards that they lack.
fn note_absent_nodes(convergence: &Convergence, progress: &mut Progress) {
    let dead = nodes_progress(convergence).dead;
    let mut notes = Vec::from_iter(
        dead.iter()
            .map(|node| format!("note: {node} is down and was not waited for")),
    );
    for node in &convergence.nodes {
        if node.still_serves {
            notes.push(format!(
                "note: {} ({}) still serves, but applies no changes and was not waited for",
                node.id, node.hostname
            ));
        }
        notes.extend(
            node.missing_guards
                .iter()
                .map(|missing| format!("warning: {}", node.describe_missing(missing))),
        );
    }

    for note in notes {
        note_once(&note, progress);
    }
}

/// Prints `note`, unless an earlier wait of this command has.
fn note_once(note: &str, progress: &mut Progress) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

    if PRINTED.lock().ignore_poison().insert(note.to_owned()) {
        progress.note(note);
    }
}

async fn poll_until_converged(
    cx: &Context,
    args: &WaitArgs,
    revision: u64,
    progress: &mut Progress,
) -> Result<Convergence, ApiError> {
    let mut poller = Poller::new(args.timeout);
    let path = format!("/v1/convergence?revision={revision}");

    loop {
        let outcome = cx.client.get::<Convergence>(&path).await;
        let timeout_error = match outcome {
            Ok(convergence) => {
                let nodes = nodes_progress(&convergence);
                if nodes.done {
                    return Ok(convergence);
                }
                progress.set_status(&format!(
                    "revision {revision}: {} of {} living nodes",
                    nodes.have, nodes.living
                ));
                not_converged(
                    format!(
                        "accepted as revision {revision}, but after {} not every living node has it: {}",
                        format_seconds(poller.waited()),
                        nodes.lag.join("; ")
                    ),
                    "netctl status",
                )
            }
            // The change is committed, so retry through a leader change or daemon restart.
            Err(e) if e.retryable => {
                progress.set_status(&format!("revision {revision}: {}", e.message));
                not_converged(
                    format!(
                        "accepted as revision {revision}, but its progress cannot be read: {}",
                        e.message
                    ),
                    "netctl status",
                )
            }
            Err(e) => return Err(e),
        };
        if !poller.wait().await {
            return Err(timeout_error);
        }
    }
}

/// Waits until a service has all its requested backends.
///
/// # Errors
/// [`Code::NotConverged`] if none is ready in time, [`Code::Degraded`] if only some are.
pub(crate) async fn service_ready(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    service_ready_with(cx, args, name, Required::All, progress).await
}

/// Like [`service_ready`], but only warns of replicas that wait for a dead node and are not `required`.
pub(crate) async fn service_ready_with(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    required: Required,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    poll_service(cx, args, name, required, progress, None).await
}

/// Like [`service_ready`], but new tasks must also survive the service's update monitoring period.
///
/// # Errors
/// Also [`Code::NotConverged`] if ready tasks exit.
pub(crate) async fn service_steady(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    service_steady_with(cx, args, name, Required::All, progress).await
}

/// Like [`service_steady`], but only warns of replicas that wait for a dead node and are not `required`.
pub(crate) async fn service_steady_with(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    required: Required,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    poll_service(cx, args, name, required, progress, Some(WatchedTasks::default())).await
}

/// Evaluates one poll of a service. If it is done without some replicas, warns of those.
pub(crate) async fn judge_service(
    cx: &Context,
    service: ServiceView,
    tasks: &[TaskView],
    required: Required,
    progress: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    let name = service.name.clone();
    let excused = dead_nodes::find_excused(cx, &service, required).await?;
    let readiness = progress_on_living_nodes(service, tasks, excused.as_ref());
    if readiness.done
        && let Some(excused) = &excused
    {
        note_once(&dead_nodes::warning(&name, readiness.wanted, excused), progress);
    }
    Ok(readiness)
}

/// Polls a service until it is ready. With `watched`, its new tasks must also stay up.
async fn poll_service(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    required: Required,
    progress: &mut Progress,
    mut watched: Option<WatchedTasks>,
) -> Result<ServiceProgress, ApiError> {
    let mut poller = Poller::new(args.timeout);
    loop {
        let poll = async {
            let (service, tasks) = read_service_and_tasks(cx, name).await?;
            let stability = watched
                .as_mut()
                .map(|watched| watched.record(Instant::now(), &service, &tasks));
            let readiness = judge_service(cx, service, &tasks, required, progress).await?;
            Ok::<_, ApiError>((readiness, stability.unwrap_or(Stability::Stable)))
        };
        let polled = poll.await;
        let timeout_error = match polled {
            Ok((readiness, _)) if readiness.job => {
                return job::until_completed(cx, args, name, required, progress).await;
            }
            Ok((
                _,
                Stability::Crashing {
                    why,
                    exited_successfully,
                },
            )) => {
                return Err(crash_loop_error(name, &why, exited_successfully));
            }
            Ok((readiness, Stability::Stable)) if readiness.done => return Ok(readiness),
            Ok((readiness, Stability::Watching(left))) if readiness.done => {
                let seconds = left.as_secs_f64().ceil();
                progress.set_status(&format!(
                    "{name}: {} of {} ready, watched for {seconds} s",
                    readiness.ready, readiness.wanted
                ));
                // The tasks were ready in time, so the timeout must not cut their monitoring period short.
                poller.grant(left + MAX_POLL_INTERVAL);
                not_ready_error(name, poller.waited(), &readiness)
            }
            Ok((readiness, _)) if readiness.hopeless => return Err(not_ready_error(name, poller.waited(), &readiness)),
            Ok((readiness, _)) => {
                let mut line = format!("{name}: {} of {} ready", readiness.ready, readiness.wanted);
                if let Some(first) = readiness.lag.first() {
                    line.push_str(&format!(" ({first})"));
                }
                progress.set_status(&line);
                not_ready_error(name, poller.waited(), &readiness)
            }
            Err(e) if e.retryable => {
                progress.set_status(&format!("{name}: {}", e.message));
                not_converged(e.message, "netctl status")
            }
            Err(e) => return Err(e),
        };
        if !poller.wait().await {
            return Err(timeout_error);
        }
    }
}

/// What the user has asked for. A completed rollback is a success for one, and a failure for the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RolloutTarget {
    Update,
    Rollback,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RolloutProgress {
    /// The rollout completed successfully.
    pub(crate) done: bool,
    /// Why the rollout will not complete.
    pub(crate) failed: Option<String>,
    /// The progress line.
    pub(crate) line: String,
}

impl RolloutProgress {
    fn completed() -> Self {
        Self {
            done: true,
            failed: None,
            line: String::new(),
        }
    }

    fn running(line: String) -> Self {
        Self {
            done: false,
            failed: None,
            line,
        }
    }

    fn failure(reason: String) -> Self {
        Self {
            done: false,
            failed: Some(reason),
            line: String::new(),
        }
    }
}

/// Evaluates a service's last rollout: the replacement of its tasks in batches.
pub(crate) fn rollout_progress(view: &ServiceView, target: RolloutTarget) -> RolloutProgress {
    let name = &view.name;
    let Some(rollout) = &view.service.rollout else {
        return RolloutProgress::completed();
    };
    let pending: u32 = rollout.pending.iter().map(|p| p.slots.len()).sum();
    let total = view.wanted.max(pending);
    let why = if rollout.message.is_empty() {
        String::new()
    } else {
        format!(": {}", rollout.message)
    };

    let count = format!("{} of {total} tasks", total - pending);
    let stuck = view.stuck.as_ref().map(|s| format!("; {s}")).unwrap_or_default();

    match (rollout.state, target) {
        (RolloutState::Updating, _) => RolloutProgress::running(format!("{name}: {count} are updated{stuck}")),
        (RolloutState::RollbackStarted, _) => {
            RolloutProgress::running(format!("{name}: {count} are rolled back{why}{stuck}"))
        }
        (RolloutState::Completed, _) | (RolloutState::RollbackCompleted, RolloutTarget::Rollback) => {
            RolloutProgress::completed()
        }
        // An update resumed a paused rollback, which ended at the requested spec.
        (RolloutState::RollbackCompleted, RolloutTarget::Update) if rollout.message.is_empty() => {
            RolloutProgress::completed()
        }
        (RolloutState::Paused, _) => {
            RolloutProgress::failure(format!("the update of {name} is paused, {count} are updated{why}"))
        }
        (RolloutState::RollbackPaused, _) => RolloutProgress::failure(format!(
            "the rollback of {name} is paused, {count} are rolled back{why}"
        )),
        (RolloutState::RollbackCompleted, RolloutTarget::Update) => {
            RolloutProgress::failure(format!("the update of {name} was rolled back{why}"))
        }
    }
}

/// Adds why a node holds an update back while the old tasks stay ready.
fn with_reason_for_hold(line: &str, view: &ServiceView) -> String {
    match &view.failing {
        Some(reason) if view.ready >= view.wanted => format!("{line}; {reason}"),
        _ => line.to_owned(),
    }
}

/// Waits until a rollout ends. The timeout restarts on progress.
///
/// # Errors
/// [`Code::NotConverged`] with the reason if it pauses, rolls back or stalls.
pub(crate) async fn rolled_out(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    target: RolloutTarget,
    progress: &mut Progress,
) -> Result<(), ApiError> {
    let mut poller = Poller::new(args.timeout);
    let path = format!("/v1/services/{name}");
    let mut last_line = String::new();

    loop {
        let timeout_error = match cx.client.get::<ServiceView>(&path).await {
            Ok(view) => {
                let status = rollout_progress(&view, target);
                if let Some(why) = status.failed {
                    return Err(not_converged(why, &format!("netctl service ps {name}")));
                }
                if status.done {
                    // Report tolerated failures too.
                    if let Some(rollout) = view
                        .service
                        .rollout
                        .filter(|rollout| !rollout.message.is_empty() && !rollout.is_rollback())
                    {
                        progress.note(&format!("note: {}", rollout.message));
                    }
                    return Ok(());
                }
                if status.line != last_line {
                    last_line.clone_from(&status.line);
                    poller.extend(args.timeout);
                }
                // A changed reason is no progress, so it does not extend the timeout.
                let line = with_reason_for_hold(&status.line, &view);
                progress.set_status(&line);
                let waited = format_seconds(poller.waited());
                not_converged(
                    format!("accepted, but not finished after {waited}: {line}"),
                    &format!("netctl service ps {name}"),
                )
            }
            Err(e) if e.retryable => {
                progress.set_status(&format!("{name}: {}", e.message));
                not_converged(e.message, "netctl status")
            }
            Err(e) => return Err(e),
        };
        if !poller.wait().await {
            return Err(timeout_error);
        }
    }
}

pub(crate) async fn read_service_and_tasks(
    cx: &Context,
    name: &Name,
) -> Result<(ServiceView, Vec<TaskView>), ApiError> {
    let service: ServiceView = cx.client.get(&format!("/v1/services/{name}")).await?;
    let tasks: Vec<TaskView> = cx.client.get(&format!("/v1/services/{name}/tasks")).await?;
    Ok((service, tasks))
}

fn crash_loop_error(name: &Name, why: &str, exited_successfully: bool) -> ApiError {
    // A task that exits with 0 restarts too, unless its restart condition says otherwise.
    let hint = if exited_successfully {
        format!("netctl service update {name} --restart-condition on-failure")
    } else {
        format!("netctl service logs {name}")
    };
    not_converged(format!("the tasks of {name} keep exiting: {why}"), &hint)
}

fn not_ready_error(name: &Name, waited: Duration, readiness: &ServiceProgress) -> ApiError {
    let mut message = if readiness.hopeless {
        format!("{name} is accepted, but not all of its ports answer")
    } else {
        format!(
            "{name} is accepted, but {} of {} is ready after {}",
            readiness.ready,
            readiness.wanted,
            format_seconds(waited)
        )
    };

    for line in &readiness.lag {
        message.push_str("\n  ");
        message.push_str(line);
    }

    let code = if readiness.ready > 0 {
        Code::Degraded
    } else {
        Code::NotConverged
    };
    ApiError::new(code, message, format!("netctl service ps {name}"))
}

/// Builds the error for a change that netd has accepted, but that has not taken effect.
pub(crate) fn not_converged(message: String, hint: &str) -> ApiError {
    ApiError::new(Code::NotConverged, message, hint)
}

/// Formats a duration as `60 s` or `1.5 s`.
fn format_seconds(duration: Duration) -> String {
    format!("{} s", duration.as_secs_f64())
}

#[cfg(test)]
mod tests;
