//! Compares a service's backends and tasks with its requested state. There is no I/O here.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    EndpointId, NodeId,
    api::{AwaitedNodes, BackendView, ServiceView, TaskState, TaskView},
    reasons::BackendReason,
    spec::Mode,
};

/// The most failed tasks that one message lists.
const MAX_LISTED_FAILURES: usize = 3;

/// A running task is expected to listen on all its ports within this time.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(60);

/// How close a service is to its requested state.
#[derive(Debug, PartialEq, Eq)]
pub struct ServiceProgress {
    /// The requested number of endpoints accept new connections, and no unwanted task runs.
    pub done: bool,
    /// Endpoints that take new flows.
    pub ready: usize,
    /// The replica count, or the number of attached endpoints for a service without a command.
    pub wanted: usize,
    /// Why it is not done, a line each.
    pub lag: Vec<String>,
    /// Only a listener is missing, and it is too late to expect one.
    pub hopeless: bool,
    /// The service is a job, and `ready` counts its completed tasks.
    pub job: bool,
}

/// Compares a service with its requested state. If `tasks` is empty, its backends alone determine `ready`.
pub fn service_progress(service: &ServiceView, tasks: &[TaskView]) -> ServiceProgress {
    let spec = &service.service.spec;
    if spec.job.is_some() {
        return job_progress(service, tasks);
    }

    // A task on two networks has two backends, but counts once.
    let endpoints = endpoints_in_use(service);
    let index = TaskIndex::new(tasks);
    // An endpoint may be ready while its command is crash-looping.
    let ready = endpoints
        .iter()
        .filter(|((node, id), is_in_use)| **is_in_use && !index.not_running.contains(&(*node, id)))
        .count();
    let wanted = if spec.has_tasks() {
        count_wanted_tasks(service, tasks)
    } else {
        endpoints.len()
    };
    let draining: Vec<_> = service
        .backends
        .iter()
        .filter(|backend| index.is_draining(service, backend))
        .collect();

    // The service's own problem does not count as lag of its tasks: it may only name a volume left behind.
    let mut lag = Vec::from_iter(service.trouble());
    let service_problems = lag.len();
    add_task_lag(&mut lag, service, tasks, &draining);
    let are_tasks_ready = ready >= wanted && lag.len() == service_problems;
    if ready >= wanted {
        // No replica is missing, so the tasks that have yet to stop explain the wait, and come first.
        lag.rotate_left(service_problems);
    }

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

/// Summarises a job. It is `hopeless` once all slots have ended and at least one has failed.
fn job_progress(job: &ServiceView, tasks: &[TaskView]) -> ServiceProgress {
    let is_over = job.complete + job.failed >= job.wanted && job.service.problem.is_none();
    let newest = tasks.chunk_by(|a, b| a.slot == b.slot).filter_map(<[_]>::first);
    let failures = newest.filter(|task| task.generation == job.service.generation && task.state.is_failure());
    let failures = failures
        .take(MAX_LISTED_FAILURES)
        .map(|task| format!("{} on {}: {}", task.id, task.hostname, task_summary(task)));

    ServiceProgress {
        done: is_over && job.failed == 0,
        ready: job.complete as usize,
        wanted: job.wanted as usize,
        lag: job.trouble().into_iter().chain(failures).collect(),
        hopeless: is_over && job.failed > 0,
        job: true,
    }
}

/// Like [`service_progress`], for a wait: it leaves out the backends on dead nodes, and the `excused` replicas.
pub(super) fn progress_on_living_nodes(
    mut service: ServiceView,
    tasks: &[TaskView],
    excused: Option<&AwaitedNodes>,
) -> ServiceProgress {
    // A dead node cannot announce the end of its tasks, so their backends stay listed until it returns.
    let desired = tasks.iter().filter(|task| task.desired);
    let placed = BTreeSet::from_iter(desired.map(|task| (task.node, Some(task.slot))));
    let is_needed = |backend: &BackendView| placed.contains(&(backend.node, backend.slot));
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

/// Removes the tasks that `node` has yet to stop, with their backends. Returns their ids.
pub(super) fn remove_leftovers(
    service: &mut ServiceView,
    tasks: &mut Vec<TaskView>,
    node: NodeId,
) -> BTreeSet<EndpointId> {
    let unstopped = tasks.iter().filter(|task| task.node == node && has_yet_to_stop(task));
    let mut leftovers = BTreeSet::from_iter(unstopped.map(|task| task.id.clone()));
    let index = TaskIndex::new(tasks);
    for backend in std::mem::take(&mut service.backends) {
        if backend.node == node && index.is_draining(service, &backend) {
            leftovers.insert(backend.unit(&service.name).1);
        } else {
            service.backends.push(backend);
        }
    }

    tasks.retain(|task| task.node != node || !has_yet_to_stop(task));
    leftovers
}

pub(super) fn has_leftovers(service: &ServiceView, tasks: &[TaskView]) -> bool {
    let index = TaskIndex::new(tasks);
    tasks.iter().any(has_yet_to_stop)
        || service
            .backends
            .iter()
            .any(|backend| index.is_draining(service, backend))
}

fn runs_as_desired(task: &TaskView) -> bool {
    task.desired && task.state == TaskState::Running
}

fn has_yet_to_stop(task: &TaskView) -> bool {
    !task.desired && task.state <= TaskState::Running
}

/// Tells for each endpoint whether all its backends, one for each network, take connections.
pub(super) fn endpoints_in_use(service: &ServiceView) -> BTreeMap<(NodeId, EndpointId), bool> {
    let mut endpoints = BTreeMap::new();
    for backend in &service.backends {
        *endpoints.entry(backend.unit(&service.name)).or_insert(true) &= backend.in_use;
    }
    endpoints
}

/// Finds the task of a backend without a search through all tasks.
struct TaskIndex<'a> {
    ids: BTreeSet<&'a EndpointId>,
    desired: BTreeSet<(NodeId, &'a EndpointId)>,
    /// Those of `desired` that do not run.
    not_running: BTreeSet<(NodeId, &'a EndpointId)>,
}

impl<'a> TaskIndex<'a> {
    fn new(tasks: &'a [TaskView]) -> Self {
        let desired = tasks.iter().filter(|task| task.desired);
        let not_running = desired.clone().filter(|task| task.state != TaskState::Running);
        TaskIndex {
            ids: tasks.iter().map(|task| &task.id).collect(),
            desired: desired.map(|task| (task.node, &task.id)).collect(),
            not_running: not_running.map(|task| (task.node, &task.id)).collect(),
        }
    }

    /// Whether `backend` belongs to a task that is no longer desired.
    fn is_draining(&self, service: &ServiceView, backend: &BackendView) -> bool {
        let (node, id) = backend.unit(&service.name);
        self.ids.contains(&id) && !self.desired.contains(&(node, &id))
    }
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

/// Adds a line for each task that has yet to start or stop. If `lag` stays empty, lists the unused backends.
fn add_task_lag(lag: &mut Vec<String>, service: &ServiceView, tasks: &[TaskView], draining: &[&BackendView]) {
    for task in tasks {
        if task.desired && !matches!(task.state, TaskState::Running | TaskState::Complete) {
            lag.push(format!("{} on {}: {}", task.id, task.hostname, task_summary(task)));
        } else if has_yet_to_stop(task) {
            lag.push(format!("{} on {} is not stopped yet", task.id, task.hostname));
        }
    }

    let mut listed = BTreeSet::from_iter(lag.iter().cloned());
    for backend in draining {
        let (_, task) = backend.unit(&service.name);
        let line = format!("{task} on {} is not stopped yet", backend.hostname);
        if listed.insert(line.clone()) {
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
fn task_summary(task: &TaskView) -> String {
    let state = task.state.word();
    if task.message.is_empty() {
        state.to_owned()
    } else {
        format!("{state}, {}", task.message)
    }
}
