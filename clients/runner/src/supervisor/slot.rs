//! Everything that the supervisor holds for one task.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use kernel::netns::{NetnsId, Process};
use model::api::{ContainerHealth, TaskState, TaskStatus};
use netd_sync::watch;
use netd_util::clock::unix_secs;
use tokio::task::JoinHandle;

use crate::{
    container::{Claim, ContainerRecord},
    files::Own,
    netd::Turn,
    run::Run,
    task::{Task, TaskOrder},
};

/// A task's container. Once this is dropped, it is removed or joins the history.
pub(super) struct Container {
    pub(super) record: ContainerRecord,
    /// Set when the task should stop, which ends any wait for Docker.
    pub(super) stop: watch::Sender<bool>,
    /// As last published.
    pub(super) health: Option<ContainerHealth>,
    _claim: Claim,
}

impl Container {
    pub(super) fn new(claim: Claim, known: ContainerRecord) -> Container {
        Container {
            record: ContainerRecord {
                name: claim.name.clone(),
                ..known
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
    /// The slot has passed the check before, and has not had to wait for a copy since.
    pub(super) is_incumbent: bool,
    /// When Docker first failed to describe a volume, in a row of such checks.
    pub(super) docker_failed_at: Option<Duration>,
}

/// A task's state machine and its resources.
pub(super) struct TaskSlot {
    pub(super) task: Task,
    pub(super) turn: Turn,
    pub(super) netns: PathBuf,
    /// The identity of `netns` when a process was started there, to find leftovers.
    pub(super) netns_id: Option<NetnsId>,
    pub(super) resolv_conf: String,
    pub(super) order: Option<TaskOrder>,
    pub(super) restarts: u32,
    pub(super) recent: u32,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) health: Option<bool>,
    pub(super) done: Option<TaskStatus>,
    /// The last reported state, its restart count, and when it began.
    pub(super) since: (TaskState, u32, u64),
    /// The main process, also of a container.
    pub(super) process: Option<Process>,
    pub(super) container: Option<Container>,
    pub(super) run: Option<Run>,
    /// The number of restarts in the last report. Another number begins another run.
    pub(super) reported_restarts: Option<u32>,
    pub(super) session: Option<u32>,
    pub(super) draining: bool,
    pub(super) drain: Option<JoinHandle<()>>,
    pub(super) probe: Option<JoinHandle<()>>,
    pub(super) sweep: Option<JoinHandle<()>>,
    pub(super) data_check: DataCheckState,
    /// Its record could not be read, so it may have processes that nobody watches.
    pub(super) has_unreadable_record: bool,
}

impl TaskSlot {
    pub(super) fn new(task: Task) -> Self {
        TaskSlot {
            task,
            turn: Turn::default(),
            netns: PathBuf::new(),
            netns_id: None,
            resolv_conf: String::new(),
            order: None,
            restarts: 0,
            recent: 0,
            addresses: Vec::new(),
            health: None,
            done: None,
            since: (TaskState::New, 0, 0),
            process: None,
            container: None,
            run: None,
            reported_restarts: None,
            session: None,
            draining: false,
            drain: None,
            probe: None,
            sweep: None,
            data_check: DataCheckState::default(),
            has_unreadable_record: false,
        }
    }

    /// When it came into a state, seconds since 1970.
    pub(super) fn since(&mut self, state: TaskState, restarts: u32) -> u64 {
        if (self.since.0, self.since.1) != (state, restarts) {
            self.since = (state, restarts, unix_secs());
        }
        self.since.2
    }

    /// Adds a container's identity to a report.
    pub(super) fn identify(&mut self, status: &mut TaskStatus) {
        // A start that the previous netd-run began keeps its container, and so its id.
        let same = self
            .order
            .as_ref()
            .is_some_and(|o| o.task.generation == status.generation);
        let resumed = same && self.container.is_some() && self.run.is_some();
        if self.reported_restarts.replace(status.restarts) != Some(status.restarts) && !resumed {
            self.run = self.task.current().and_then(|order| Run::begin(&order.task));
        }
        if let Some(run) = &mut self.run {
            run.enter(status.state);
            run.details.stopping = self.task.is_stopping();
            let is_up = status.state == TaskState::Running && self.task.is_up();
            run.details.came_up = Some(is_up || run.details.came_up == Some(true));
            status.run = Some(Box::new(run.details.clone()));
        }
    }

    pub(super) fn own(&self) -> Own {
        Own {
            hostname: self.order.as_ref().and_then(|o| o.task.hostname.clone()),
            addresses: self.addresses.clone(),
            run: self.order.as_ref().map(|o| o.task.run.clone()).unwrap_or_default(),
        }
    }
}
