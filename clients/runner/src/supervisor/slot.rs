//! [`TaskSlot`]: everything that the supervisor holds for one task, across the task's restarts.
//!
//! The state machine in it decides. The other fields are the resources that its actions work on, and the facts
//! that go into the task's record.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use kernel::netns::{NetnsId, Process};
use model::api::{ContainerHealth, TaskState, TaskStatus};
use netd_support::sync::watch;
use netd_util::clock::unix_secs;
use tokio::task::JoinHandle;

use crate::{
    container::{Claim, ContainerRecord},
    files::FileSettings,
    netd::EndpointLock,
    run::Run,
    task::{Task, TaskOrder},
};

/// A task's container. Once this is dropped, the container is removed, or kept only for inspection.
pub(super) struct Container {
    pub(super) record: ContainerRecord,
    /// Set when the task should stop, which ends any wait for Docker.
    pub(super) stop: watch::Sender<bool>,
    /// As last published.
    pub(super) health: Option<ContainerHealth>,
    _claim: Claim,
}

impl Container {
    pub(super) fn new(claim: Claim, record: ContainerRecord) -> Container {
        Container {
            record: ContainerRecord {
                name: claim.name.clone(),
                ..record
            },
            stop: watch::Sender::new(false),
            health: claim.health(),
            _claim: claim,
        }
    }
}

/// What a slot remembers between two runs of the data guard.
#[derive(Debug, Default)]
pub(super) struct DataCheckState {
    /// The slot has passed the guard before, and has not had to wait for a rival since. It then goes first.
    pub(super) is_incumbent: bool,
    /// When Docker first failed to describe a volume, in a row of such checks.
    pub(super) docker_failed_at: Option<Duration>,
}

/// A task's entry into a reported state.
pub(super) struct StateEntry {
    pub(super) state: TaskState,
    pub(super) restarts: u32,
    /// In seconds since 1970.
    pub(super) at: u64,
}

/// A task's state machine and its resources.
pub(super) struct TaskSlot {
    pub(super) task: Task,
    pub(super) endpoint_lock: EndpointLock,
    /// The path of the endpoint's network namespace.
    pub(super) netns: PathBuf,
    /// The identity of `netns` when a process was started there, to find leftovers.
    pub(super) netns_id: Option<NetnsId>,
    /// The text that netd has supplied.
    pub(super) resolv_conf: String,
    /// The assignment of the last start; `None` before the first.
    pub(super) order: Option<TaskOrder>,
    pub(super) restarts: u32,
    /// The restarts that count towards the restart policy's limit.
    pub(super) recent_restarts: u32,
    pub(super) addresses: Vec<IpAddr>,
    /// The last reported health; `None` without a result.
    pub(super) health: Option<bool>,
    /// The final status, if the task will not restart here.
    pub(super) final_status: Option<TaskStatus>,
    pub(super) state_entry: StateEntry,
    /// The main process, also of a container.
    pub(super) process: Option<Process>,
    pub(super) container: Option<Container>,
    /// The identity of the current or last container.
    pub(super) run: Option<Run>,
    /// The number of restarts in the last report. Another number begins another run.
    pub(super) reported_restarts: Option<u32>,
    /// The session id of the task's processes.
    pub(super) session: Option<u32>,
    pub(super) draining: bool,
    /// The pending request to drain the endpoint.
    pub(super) drain: Option<JoinHandle<()>>,
    /// The latest health probe.
    pub(super) probe: Option<JoinHandle<()>>,
    /// The wait for leftover processes after the main one has exited.
    pub(super) leftover_watch: Option<JoinHandle<()>>,
    pub(super) data_check: DataCheckState,
    /// Its record could not be read, so it may have processes that nobody watches.
    pub(super) has_unreadable_record: bool,
}

impl TaskSlot {
    pub(super) fn new(task: Task) -> Self {
        TaskSlot {
            task,
            endpoint_lock: EndpointLock::default(),
            netns: PathBuf::new(),
            netns_id: None,
            resolv_conf: String::new(),
            order: None,
            restarts: 0,
            recent_restarts: 0,
            addresses: Vec::new(),
            health: None,
            final_status: None,
            state_entry: StateEntry {
                state: TaskState::New,
                restarts: 0,
                at: 0,
            },
            process: None,
            container: None,
            run: None,
            reported_restarts: None,
            session: None,
            draining: false,
            drain: None,
            probe: None,
            leftover_watch: None,
            data_check: DataCheckState::default(),
            has_unreadable_record: false,
        }
    }

    /// Notes that the task is in `state` after so many restarts. Returns since when, in seconds since 1970.
    pub(super) fn enter_state(&mut self, state: TaskState, restarts: u32) -> u64 {
        if self.state_entry.state != state || self.state_entry.restarts != restarts {
            self.state_entry = StateEntry {
                state,
                restarts,
                at: unix_secs(),
            };
        }
        self.state_entry.at
    }

    /// Whether the slot already has a container for `generation`, from a start that the previous netd-run began.
    fn resumes_start(&self, generation: u64) -> bool {
        let is_same_generation = self
            .order
            .as_ref()
            .is_some_and(|order| order.task.generation == generation);
        is_same_generation && self.container.is_some() && self.run.is_some()
    }

    /// Updates the slot's [`Run`], the identity of one start of its container, and adds it to `status`.
    ///
    /// The first report after a restart begins a new run. A resumed start keeps its container, and so its run.
    pub(super) fn update_run_and_add_to(&mut self, status: &mut TaskStatus) {
        // A new slot may report before it knows which task to start. Its first run is still to come.
        if self.reported_restarts.is_none() && self.task.current().is_none() {
            return;
        }

        let has_restarted = self.reported_restarts != Some(status.restarts);
        self.reported_restarts = Some(status.restarts);
        if has_restarted && !self.resumes_start(status.generation) {
            self.run = self.task.current().and_then(|order| Run::begin(&order.task));
        }

        if let Some(run) = &mut self.run {
            run.enter_state(status.state);
            run.details.stopping = self.task.is_stopping();
            let is_up = status.state == TaskState::Running && self.task.is_up();
            // `came_up` says that the run was up at some time, so it never returns to false.
            run.details.came_up = Some(is_up || run.details.came_up == Some(true));
            status.run = Some(Box::new(run.details.clone()));
        }
    }

    /// Returns what the task's resolv.conf and hosts file are built from.
    pub(super) fn file_settings(&self) -> FileSettings {
        FileSettings {
            hostname: self.order.as_ref().and_then(|order| order.task.hostname.clone()),
            addresses: self.addresses.clone(),
            run: self
                .order
                .as_ref()
                .map(|order| order.task.run.clone())
                .unwrap_or_default(),
        }
    }
}
