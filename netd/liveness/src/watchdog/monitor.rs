//! The watchdog's thread. It samples the watched tasks, and acts on the verdicts of `judge`.

use std::{
    io,
    sync::{
        Mutex, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use model::problem::{Cause, Problem};
use netd_config::disk_writes;
use netd_support::problems::record_failure;
use tokio::{
    runtime::{Builder, Handle, RuntimeMetrics},
    signal::unix::{Signal, SignalKind, signal},
    time::sleep,
};

use crate::watchdog::{
    activity::{self, Activity},
    judge::{self, ProcessState, STALL_LIMIT, Stall, TaskKind, TaskState},
    threads,
};

/// The status with which a hung daemon exits: `EX_SOFTWARE` of sysexits.h.
pub const EXIT_STATUS: i32 = 70;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After this long without a check, [`check_if_overdue`] makes one.
const OVERDUE: Duration = Duration::from_millis(750);
/// The exit waits so long for the log, whose lock a hung thread may hold.
const LOG_TIMEOUT: Duration = Duration::from_secs(1);

static MONITOR: OnceLock<Mutex<Monitor>> = OnceLock::new();
static IS_STALLED: AtomicBool = AtomicBool::new(false);

/// Starts to watch the tasks of `runtime`, and ends the process if it is still there `stop_limit` after a SIGTERM.
///
/// This replaces the default action of SIGTERM, so the caller must already listen for that signal.
pub fn start(runtime: &Handle, stop_limit: Duration) -> io::Result<()> {
    let registrations = activity::subscribe().ok_or_else(|| io::Error::other("the watchdog runs already"))?;
    MONITOR.get_or_init(|| Mutex::new(Monitor::new(registrations, runtime.metrics())));

    // The timers and signals of a hung runtime do not fire, so the thread has a runtime of its own.
    let own_runtime = Builder::new_current_thread().enable_all().build()?;
    let terminate = {
        let _entered = own_runtime.enter();
        signal(SignalKind::terminate())?
    };
    thread::Builder::new().name("watchdog".into()).spawn(move || {
        own_runtime.block_on(async { tokio::join!(check_regularly(), enforce_stop(terminate, stop_limit)) })
    })?;
    Ok(())
}

/// Whether this manager's API or one of its controllers makes no progress. Such a manager must not lead.
pub fn is_stalled() -> bool {
    IS_STALLED.load(Ordering::Relaxed)
}

/// Makes the watchdog's check if its own thread has not. It waits for no lock, and may end the process.
///
/// Raft's thread calls this, so that it never holds the lead on the word of a watchdog that is itself frozen.
pub fn check_if_overdue() {
    check_unless_newer_than(OVERDUE);
}

async fn check_regularly() {
    loop {
        sleep(CHECK_INTERVAL).await;
        check_unless_newer_than(CHECK_INTERVAL / 2);
    }
}

fn check_unless_newer_than(age: Duration) {
    if let Some(Ok(mut monitor)) = MONITOR.get().map(Mutex::try_lock)
        && monitor.checked_at.elapsed() >= age
    {
        monitor.check();
    }
}

async fn enforce_stop(mut terminate: Signal, limit: Duration) {
    terminate.recv().await;

    // In steps, so that a pause of the whole process does not use the limit up.
    for _ in 0..limit.as_millis() / CHECK_INTERVAL.as_millis() {
        sleep(CHECK_INTERVAL).await;
    }
    exit(format!("it has not stopped {} s after SIGTERM", limit.as_secs()));
}

struct Monitor {
    registrations: mpsc::Receiver<Weak<Activity>>,
    tasks: Vec<WatchedTask>,
    runtime: RuntimeMetrics,
    /// As of the previous check.
    runtime_counters: RuntimeCounters,
    checked_at: Instant,
    stall: Option<Stall>,
}

impl Monitor {
    fn new(registrations: mpsc::Receiver<Weak<Activity>>, runtime: RuntimeMetrics) -> Self {
        Monitor {
            registrations,
            tasks: Vec::new(),
            runtime_counters: RuntimeCounters::read(&runtime),
            runtime,
            checked_at: Instant::now(),
            stall: None,
        }
    }

    fn check(&mut self) {
        let step = judge::counted_time(self.checked_at.elapsed());
        self.checked_at = Instant::now();
        self.sample_tasks(step);

        let stalled_tasks = self.stalled_tasks();
        IS_STALLED.store(!stalled_tasks.is_empty(), Ordering::Relaxed);
        if stalled_tasks.is_empty() {
            if self.stall.take().is_some() {
                report_stall(None);
            }
            return;
        }

        let cause = format!(
            "no progress for {} s in {}",
            STALL_LIMIT.as_secs(),
            stalled_tasks.join(", ")
        );
        match &mut self.stall {
            None => {
                self.stall = Some(Stall::default());
                report_stall(Some(cause));
            }
            Some(stall) => {
                stall.record(step, process_state());
                if stall.requires_exit() {
                    exit(cause);
                }
            }
        }
    }

    fn sample_tasks(&mut self, step: Duration) {
        let new_tasks = self.registrations.try_iter().filter_map(WatchedTask::new);
        self.tasks.extend(new_tasks);
        self.tasks.retain(|task| task.activity.strong_count() > 0);
        let states = Vec::from_iter(self.tasks.iter_mut().map(WatchedTask::sample));

        // A worker publishes its busy time only every few dozen polls, so the watched tasks count as evidence too.
        let counters = RuntimeCounters::read(&self.runtime);
        let has_worked = counters.busy != self.runtime_counters.busy || states.contains(&TaskState::Progressed);
        let is_backlogged = has_worked && counters.parks == self.runtime_counters.parks;
        self.runtime_counters = counters;

        for (task, state) in self.tasks.iter_mut().zip(states) {
            if judge::lacks_progress(task.kind, state, is_backlogged) {
                task.without_progress += step;
            } else {
                task.without_progress = Duration::ZERO;
            }
        }
    }

    /// The names of the tasks that have reached the limit. A node without controllers is no manager, and has none.
    fn stalled_tasks(&self) -> Vec<&'static str> {
        if !self.tasks.iter().any(|task| task.kind == TaskKind::Controller) {
            return Vec::new();
        }
        let stalled = self.tasks.iter().filter(|task| task.without_progress >= STALL_LIMIT);
        stalled.map(|task| task.name).collect()
    }
}

struct WatchedTask {
    activity: Weak<Activity>,
    name: &'static str,
    kind: TaskKind,
    /// As of the previous sample.
    transitions: u64,
    without_progress: Duration,
}

impl WatchedTask {
    /// Returns `None` if the task has already ended, as most requests have.
    fn new(activity: Weak<Activity>) -> Option<Self> {
        let Activity { name, kind, .. } = *activity.upgrade()?;
        Some(WatchedTask {
            activity,
            name,
            kind,
            transitions: 0,
            without_progress: Duration::ZERO,
        })
    }

    fn sample(&mut self) -> TaskState {
        let Some(activity) = self.activity.upgrade() else {
            return TaskState::Progressed;
        };
        let transitions = activity.transitions();
        if std::mem::replace(&mut self.transitions, transitions) != transitions {
            return TaskState::Progressed;
        }

        match activity.polling_thread() {
            None => TaskState::NotPolled,
            Some(thread) if threads::is_running(thread) => TaskState::Computing,
            Some(_) => TaskState::Blocked,
        }
    }
}

/// Sums over the workers of a runtime.
struct RuntimeCounters {
    busy: Duration,
    /// How often a worker has gone to sleep for lack of work.
    parks: u64,
}

impl RuntimeCounters {
    fn read(runtime: &RuntimeMetrics) -> Self {
        let workers = 0..runtime.num_workers();
        RuntimeCounters {
            busy: workers
                .clone()
                .map(|worker| runtime.worker_total_busy_duration(worker))
                .sum(),
            parks: workers.map(|worker| runtime.worker_park_count(worker)).sum(),
        }
    }
}

fn process_state() -> ProcessState {
    if disk_writes::is_writing() {
        ProcessState::Writing
    } else if threads::is_any_other_busy() {
        ProcessState::Busy
    } else {
        ProcessState::Asleep
    }
}

/// Shows the cause of a stall in the log and in `netctl status`, or clears it.
fn report_stall(cause: Option<String>) {
    spawn_reporter(move || {
        let problem = cause
            .as_ref()
            .map(|cause| Problem::new(cause, "journalctl -u netd").caused_by(Cause::Managers));
        record_failure("serve as a manager", problem);
        if cause.is_none() {
            tracing::info!("this manager makes progress again, and may lead");
        }
    });
}

fn exit(cause: String) -> ! {
    let (logged, wait_for_log) = mpsc::channel();
    spawn_reporter(move || {
        tracing::error!(threads = threads::describe_all(), "netd hangs and exits: {cause}");
        let _ = logged.send(());
    });

    let _ = wait_for_log.recv_timeout(LOG_TIMEOUT);
    std::process::exit(EXIT_STATUS)
}

/// Runs `report` on a thread of its own, because it takes locks that a hung thread may hold.
fn spawn_reporter(report: impl FnOnce() + Send + 'static) {
    // Without a thread the report is lost, but the watchdog still acts.
    let _ = thread::Builder::new().name("watchdog-log".into()).spawn(report);
}
