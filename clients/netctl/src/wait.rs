//! Waits until a change has taken effect on every live node and in a service's tasks.
//!
//! [`judge`] and [`judge_service`] evaluate responses without I/O. [`everywhere`] and [`service_ready`] poll until done
//! or timed out.

mod job;

use std::time::Duration;

use model::{
    ApiError, Code, Name,
    api::{BackendView, Convergence, NodeProgress, ServiceView, TaskState, TaskView},
    intent::RolloutState,
    reasons::v0_4,
    spec::Mode,
};
use netd_util::Backoff;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, sleep_until},
};

use crate::{
    context::{Context, WaitArgs},
    crash_loop::{Stability, WatchedTasks},
    progress::Progress,
};

const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A running task is expected to listen on all its ports within this time.
const LISTENS_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NodesProgress {
    /// Every live node has applied the revision.
    pub(crate) done: bool,
    /// Live nodes that have applied it.
    pub(crate) have: usize,
    pub(crate) living: usize,
    /// Live nodes that lag, each with its message.
    pub(crate) lag: Vec<String>,
    /// Dead nodes: named, not waited for.
    pub(crate) dead: Vec<String>,
}

pub(crate) fn nodes_progress(c: &Convergence) -> NodesProgress {
    let label = |n: &NodeProgress| format!("{} ({})", n.id, n.hostname);
    let living: Vec<&NodeProgress> = c.nodes.iter().filter(|n| n.living).collect();
    let lag: Vec<String> = living
        .iter()
        .filter(|n| n.applied < c.revision)
        .map(|n| {
            let mut text = format!("{} has applied {} of {}", label(n), n.applied, c.revision);
            if !n.problems.is_empty() {
                text.push_str(": ");
                text.push_str(&n.problems.join("; "));
            }
            text
        })
        .collect();
    NodesProgress {
        done: c.converged,
        have: living.len() - lag.len(),
        living: living.len(),
        lag,
        dead: c.nodes.iter().filter(|n| !n.living).map(label).collect(),
    }
}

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

/// If there are no tasks, the endpoints alone determine readiness.
pub(crate) fn service_progress(service: &ServiceView, tasks: &[TaskView]) -> ServiceProgress {
    if service.service.spec.job.is_some() {
        return job::progress(service, tasks);
    }
    let unit = |b: &BackendView| b.unit(&service.name);
    let mut endpoints: Vec<_> = service.backends.iter().map(unit).collect();
    endpoints.sort_unstable();
    endpoints.dedup();
    // A task on two networks has two backends: it counts once, when both are in use.
    let ready = endpoints
        .iter()
        .filter(|e| {
            let mut own = service.backends.iter().filter(|b| unit(b) == **e);
            // An endpoint may be ready while its command is crash-looping.
            let fails = |t: &TaskView| t.desired && t.state != TaskState::Running && (t.node, &t.id) == (e.0, &e.1);
            own.all(|b| b.in_use) && !tasks.iter().any(fails)
        })
        .count();
    let managed = service.service.spec.has_tasks();
    // A task that succeeded and will not restart counts as done.
    let ended = |t: &&TaskView| t.desired && t.state == TaskState::Complete;
    let wanted = if managed {
        let asked = match service.service.spec.mode {
            Mode::Replicated => service.service.spec.replicas as usize,
            Mode::Global => service.wanted as usize,
        };
        let complete = tasks.iter().filter(ended).count().max(service.complete as usize);
        asked.saturating_sub(complete)
    } else {
        endpoints.len()
    };
    let mut lag: Vec<String> = Vec::new();
    lag.extend(service.trouble());
    // It may only name a volume that was left behind.
    let of_service = lag.len();
    for t in tasks {
        let runs = t.state <= TaskState::Running;
        if t.desired && !matches!(t.state, TaskState::Running | TaskState::Complete) {
            lag.push(format!("{} on {}: {}", t.id, t.hostname, task_summary(t)));
        } else if !t.desired && runs {
            lag.push(format!("{} on {} is not stopped yet", t.id, t.hostname));
        }
    }
    // A backend that is no longer desired but still exists is draining.
    let desired = |b: &BackendView| tasks.iter().any(|t| t.desired && (t.node, t.id.clone()) == unit(b));
    let has_task = |b: &BackendView| tasks.iter().any(|t| t.id == unit(b).1);
    let drains: Vec<&BackendView> = service.backends.iter().filter(|b| has_task(b) && !desired(b)).collect();
    for b in &drains {
        let line = format!("{} on {} is not stopped yet", unit(b).1, b.hostname);
        if !lag.contains(&line) {
            lag.push(line);
        }
    }
    if lag.is_empty() {
        for b in service.backends.iter().filter(|b| !b.in_use) {
            let why = b.why.as_deref().unwrap_or("not ready yet");
            lag.push(format!("{} on {}: {why}", b.endpoint, b.hostname));
        }
    }
    let silence = service.silence().filter(|_| !service.service.spec.ports_optional);
    let listens = silence.is_none();
    let silence = silence.filter(|_| ready >= wanted && lag.len() == of_service);
    // A task that has run this long will open no further ports.
    let late = |t: &&TaskView| t.desired && t.state == TaskState::Running && t.since_s >= LISTENS_WITHIN.as_secs();
    let hopeless = silence.is_some() && tasks.iter().any(|t| late(&t));
    lag.extend(silence);
    let running = tasks
        .iter()
        .filter(|t| t.desired && t.state == TaskState::Running)
        .count();
    let leftover = !drains.is_empty() || tasks.iter().any(|t| !t.desired && t.state <= TaskState::Running);
    ServiceProgress {
        done: ready >= wanted && (!managed || (running >= wanted && !leftover)) && listens,
        hopeless,
        job: false,
        ready: ready.min(wanted),
        wanted,
        lag,
    }
}

/// A task's state and message.
pub(crate) fn task_summary(t: &TaskView) -> String {
    let state = crate::words::state_word(t.state);
    if t.message.is_empty() {
        state.to_owned()
    } else {
        format!("{state}, {}", t.message)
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

    /// Time waited so far, whole tenths of a second.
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

/// Waits until every living node has applied `revision`. The dead are named on standard error.
///
/// # Errors
/// [`Code::NotConverged`] naming the living nodes that lag.
pub(crate) async fn everywhere(
    cx: &Context,
    args: &WaitArgs,
    revision: u64,
    progress: &mut Progress,
) -> Result<NodesProgress, ApiError> {
    let mut poller = Poller::new(args.timeout);
    let path = format!("/v1/convergence?revision={revision}");
    loop {
        let outcome = cx.client.get::<Convergence>(&path).await;
        let late = match outcome {
            Ok(c) => {
                let v = nodes_progress(&c);
                if v.done {
                    for node in &v.dead {
                        progress.note(&format!("note: {node} is down and was not waited for"));
                    }
                    return Ok(v);
                }
                progress.say(&format!("revision {revision}: {} of {} living nodes", v.have, v.living));
                not_converged(
                    format!(
                        "accepted as revision {revision}, but after {} not every living node has it: {}",
                        span(poller.waited()),
                        v.lag.join("; ")
                    ),
                    "netctl status",
                )
            }
            // The change is committed, so retry through a leader change or daemon restart.
            Err(e) if e.retryable => {
                progress.say(&format!("revision {revision}: {}", e.message));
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
            return Err(late);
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
    ready(cx, args, name, progress, None).await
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
    ready(cx, args, name, progress, Some(WatchedTasks::default())).await
}

async fn ready(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    progress: &mut Progress,
    mut watched: Option<WatchedTasks>,
) -> Result<ServiceProgress, ApiError> {
    let mut poller = Poller::new(args.timeout);
    loop {
        let seen = read_service_and_tasks(cx, name).await.map(|(service, tasks)| {
            let lasts = watched.as_mut().map(|w| w.record(Instant::now(), &service, &tasks));
            (service_progress(&service, &tasks), lasts.unwrap_or(Stability::Stable))
        });
        let late = match seen {
            Ok((v, _)) if v.job => return job::completed(cx, args, name, progress).await,
            Ok((_, Stability::Crashing(why))) => {
                // A task that exits with 0 restarts too, unless its restart condition says otherwise.
                let hint = match v0_4::mentions_successful_exit(&why) {
                    true => format!("netctl service update {name} --restart-condition on-failure"),
                    false => format!("netctl service logs {name}"),
                };
                return Err(not_converged(format!("the tasks of {name} keep exiting: {why}"), &hint));
            }
            Ok((v, Stability::Stable)) if v.done => return Ok(v),
            Ok((v, Stability::Watching(left))) if v.done => {
                let whole = left.as_secs_f64().ceil();
                progress.say(&format!(
                    "{name}: {} of {} ready, watched for {whole} s",
                    v.ready, v.wanted
                ));
                poller.grant(left + MAX_POLL_INTERVAL);
                unready(name, poller.waited(), &v)
            }
            Ok((v, _)) if v.hopeless => return Err(unready(name, poller.waited(), &v)),
            Ok((v, _)) => {
                let mut line = format!("{name}: {} of {} ready", v.ready, v.wanted);
                if let Some(first) = v.lag.first() {
                    line.push_str(&format!(" ({first})"));
                }
                progress.say(&line);
                unready(name, poller.waited(), &v)
            }
            Err(e) if e.retryable => {
                progress.say(&format!("{name}: {}", e.message));
                not_converged(e.message, "netctl status")
            }
            Err(e) => return Err(e),
        };
        if !poller.wait().await {
            return Err(late);
        }
    }
}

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

pub(crate) fn rollout_progress(view: &ServiceView, aim: RolloutTarget) -> RolloutProgress {
    let name = &view.name;
    let verdict = |done, failed, line| RolloutProgress { done, failed, line };
    let Some(r) = &view.service.rollout else {
        return verdict(true, None, String::new());
    };
    let pending: u32 = r.pending.iter().map(|p| p.slots.len()).sum();
    let all = view.wanted.max(pending);
    let why = match r.message.is_empty() {
        true => String::new(),
        false => format!(": {}", r.message),
    };
    let count = format!("{} of {all} tasks", all - pending);
    let back = format!("{name}: {count} are rolled back");
    let stuck = view.stuck.as_ref().map(|s| format!("; {s}")).unwrap_or_default();
    match (r.state, aim) {
        (RolloutState::Updating, _) => verdict(false, None, format!("{name}: {count} are updated{stuck}")),
        (RolloutState::RollbackStarted, _) => verdict(false, None, format!("{back}{why}{stuck}")),
        (RolloutState::Completed, _) | (RolloutState::RollbackCompleted, RolloutTarget::Rollback) => {
            verdict(true, None, String::new())
        }
        // An update resumed a paused rollback, which ended at the requested spec.
        (RolloutState::RollbackCompleted, RolloutTarget::Update) if r.message.is_empty() => {
            verdict(true, None, String::new())
        }
        (RolloutState::Paused, _) => {
            let failed = format!("the update of {name} is paused, {count} are updated{why}");
            verdict(false, Some(failed), String::new())
        }
        (RolloutState::RollbackPaused, _) => {
            let failed = format!("the rollback of {name} is paused, {count} are rolled back{why}");
            verdict(false, Some(failed), String::new())
        }
        (RolloutState::RollbackCompleted, RolloutTarget::Update) => {
            let failed = format!("the update of {name} was rolled back{why}");
            verdict(false, Some(failed), String::new())
        }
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
    aim: RolloutTarget,
    progress: &mut Progress,
) -> Result<(), ApiError> {
    let mut poller = Poller::new(args.timeout);
    let path = format!("/v1/services/{name}");
    let mut last = String::new();
    loop {
        let late = match cx.client.get::<ServiceView>(&path).await {
            Ok(view) => {
                let v = rollout_progress(&view, aim);
                if let Some(why) = v.failed {
                    return Err(not_converged(why, &format!("netctl service ps {name}")));
                }
                if v.done {
                    // Report tolerated failures too.
                    if let Some(r) = view
                        .service
                        .rollout
                        .filter(|r| !r.message.is_empty() && !r.is_rollback())
                    {
                        progress.note(&format!("note: {}", r.message));
                    }
                    return Ok(());
                }
                if v.line != last {
                    last.clone_from(&v.line);
                    poller.extend(args.timeout);
                }
                progress.say(&v.line);
                let waited = span(poller.waited());
                not_converged(
                    format!("accepted, but not finished after {waited}: {}", v.line),
                    &format!("netctl service ps {name}"),
                )
            }
            Err(e) if e.retryable => {
                progress.say(&format!("{name}: {}", e.message));
                not_converged(e.message, "netctl status")
            }
            Err(e) => return Err(e),
        };
        if !poller.wait().await {
            return Err(late);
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

fn unready(name: &Name, waited: Duration, v: &ServiceProgress) -> ApiError {
    let mut message = match v.hopeless {
        true => format!("{name} is accepted, but not all of its ports answer"),
        false => format!(
            "{name} is accepted, but {} of {} is ready after {}",
            v.ready,
            v.wanted,
            span(waited)
        ),
    };
    for line in &v.lag {
        message.push_str("\n  ");
        message.push_str(line);
    }
    let code = if v.ready > 0 {
        Code::Degraded
    } else {
        Code::NotConverged
    };
    ApiError::new(code, message, format!("netctl service ps {name}"))
}

pub(crate) fn not_converged(message: String, hint: &str) -> ApiError {
    ApiError::new(Code::NotConverged, message, hint)
}

/// `60 s`, `1.5 s`.
fn span(d: Duration) -> String {
    format!("{} s", d.as_secs_f64())
}

#[cfg(test)]
mod tests;
