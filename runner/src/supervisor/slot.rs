//! Everything that the supervisor holds for one task.

use std::{
    net::IpAddr,
    path::PathBuf,
    time::{SystemTime, UNIX_EPOCH},
};

use kernel::netns::{NetnsId, Process};
use model::api::{TaskState, TaskStatus};
use tokio::{sync::watch, task::JoinHandle};

use crate::{
    container::{Claim, ContainerRecord},
    files::Own,
    netd::Turn,
    task::{Task, TaskOrder},
};

/// A task's container. It is removed once this is dropped.
pub(super) struct Container {
    pub(super) record: ContainerRecord,
    /// Set when the task should stop, which ends any wait for Docker.
    pub(super) stop: watch::Sender<bool>,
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
            _claim: claim,
        }
    }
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
    pub(super) session: Option<u32>,
    pub(super) draining: bool,
    pub(super) drain: Option<JoinHandle<()>>,
    pub(super) probe: Option<JoinHandle<()>>,
    pub(super) sweep: Option<JoinHandle<()>>,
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
            session: None,
            draining: false,
            drain: None,
            probe: None,
            sweep: None,
        }
    }

    /// When it came into a state, seconds since 1970.
    pub(super) fn since(&mut self, state: TaskState, restarts: u32) -> u64 {
        if (self.since.0, self.since.1) != (state, restarts) {
            self.since = (state, restarts, unix_s());
        }
        self.since.2
    }

    pub(super) fn own(&self) -> Own {
        Own {
            hostname: self.order.as_ref().and_then(|o| o.task.hostname.clone()),
            addresses: self.addresses.clone(),
            run: self.order.as_ref().map(|o| o.task.run.clone()).unwrap_or_default(),
        }
    }
}

fn unix_s() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}
