//! Saves each task's record, and adopts the tasks of the previous netd-run from their records.
//!
//! Tasks keep running while netd-run restarts. To *adopt* one is to find its process again, and to rebuild its
//! state machine and the watchers of its exit.

use std::{io, path::Path, time::Duration};

use kernel::netns::{Netns, Process};
use model::{
    ApiError, Code, EndpointId,
    api::{EndpointView, TaskState},
};
use netd_client::Client;

use super::{
    Supervisor,
    slot::{Container, StateEntry, TaskSlot},
};
use crate::{
    process::{self, ProcessIdentity},
    record::TaskRecord,
    task::{AdoptedTask, Task},
};

/// Pause between two looks for the killed processes of a task without a record.
const KILL_INTERVAL: Duration = Duration::from_millis(100);

impl TaskSlot {
    /// Copies the plain facts of `record` into the slot. The caller restores the process and the container.
    fn restore_from(&mut self, record: &TaskRecord) {
        // A task with a record has passed the data guard.
        self.data_check.is_incumbent = true;
        self.netns.clone_from(&record.netns);
        self.resolv_conf.clone_from(&record.resolv_conf);
        self.restarts = record.restarts;
        self.reported_restarts = Some(record.restarts);
        self.run.clone_from(&record.run);
        self.recent_restarts = record.recent;
        self.addresses.clone_from(&record.addresses);
        self.draining = record.draining;
        self.health = record.health;
        self.final_status.clone_from(&record.done);
        if record.since > 0 {
            self.state_entry = StateEntry {
                state: TaskState::Running,
                restarts: record.restarts,
                at: record.since,
            };
        }
    }
}

/// Rebuilds a task's state machine. `pid` is `None` if the task no longer runs.
fn restore_task(record: &TaskRecord, now: Duration, pid: Option<u32>, has_netns: bool) -> Task {
    let adopted = AdoptedTask {
        order: record.order.clone(),
        pid,
        restarts: record.restarts,
        recent: record.recent,
        attached: has_netns,
        health: record.health,
        draining: record.draining,
        image_check: record.container.as_ref().and_then(|container| container.image_check()),
        done: if pid.is_none() { record.done.clone() } else { None },
    };
    let mut task = Task::adopt(now, adopted);

    // The loss of a recorded process counts as a failure, unless a reboot has taken the namespace too.
    let has_lost_process = record.process.is_some() && pid.is_none();
    if has_lost_process && has_netns {
        task.note_unseen_exit();
    }
    task
}

impl Supervisor {
    /// Returns what identifies `process` in a record.
    pub(super) fn identify_process(&self, process: &Process) -> ProcessIdentity {
        ProcessIdentity {
            pid: process.pid(),
            start: process.start(),
            boot: self.boot_id.clone(),
        }
    }

    /// Adopts a task from the previous run.
    pub(super) fn adopt(&mut self, record: TaskRecord) {
        let id = record.order.task.id.clone();
        let is_container = record.order.task.run.image.is_some();
        let running_process = match &record.process {
            // The previous netd-run did not see a container start. The next start finds any by its name.
            None if is_container => None,
            identity => process::find_main_process(identity.as_ref(), &record.netns, &id),
        };
        let pid = match record.container {
            // A container counts as running until Docker has given its exit status.
            Some(_) => record.process.as_ref().map(|identity| identity.pid),
            None => running_process.as_ref().map(Process::pid),
        };

        let netns_id = Netns::open(&record.netns).ok().map(|netns| netns.id());
        let mut slot = TaskSlot::new(restore_task(&record, self.now(), pid, netns_id.is_some()));
        slot.restore_from(&record);
        slot.netns_id = netns_id;
        slot.order = Some(record.order);
        slot.session = pid.or(record.process.as_ref().map(|identity| identity.pid));
        slot.container = record
            .container
            .map(|container| Container::new(self.engine.claim(container.name.clone()), container));

        match &running_process {
            Some(process) => tracing::info!(task = %id, pid = process.pid(), "{id}: found running"),
            None => tracing::info!(task = %id, "{id}: ended while netd-run was not running"),
        }
        if pid.is_some() {
            self.logs.track(&id);
        }

        let identity = running_process.as_ref().map(|process| self.identify_process(process));
        slot.process = running_process;
        self.slots.insert(id.clone(), slot);
        if identity.is_some() && record.process.is_none() {
            // The previous netd-run ended between starting the process and recording it.
            self.save_record(&id, identity);
        }

        if !is_container {
            self.adopt_processes(&id);
        } else if pid.is_some() {
            self.follow_container(&id);
        }
    }

    /// Takes over a task of which only the id is known. It is stopped as soon as netd answers, and then started anew.
    pub(super) fn adopt_without_record(&mut self, id: EndpointId) {
        let mut slot = TaskSlot::new(Task::adopt_attaching(id.clone()));
        slot.has_unreadable_record = true;
        self.slots.insert(id, slot);
    }

    /// Updates the record of a task whose process runs.
    pub(super) fn save_running(&self, id: &EndpointId) {
        if let Some(process) = self.slots.get(id).and_then(|slot| slot.process.as_ref()) {
            self.save_record(id, Some(self.identify_process(process)));
        }
    }

    /// Writes a task's record. A failure shows among the node's problems, until a later save succeeds.
    pub(super) fn save_record(&self, id: &EndpointId, process: Option<ProcessIdentity>) {
        if let Err(e) = self.try_save_record(id, process) {
            tracing::error!("{id}: cannot be recorded, a restart of netd-run may lose it: {e}");
        }
    }

    /// Writes a task's record. A task that is forgotten, or has never been started, has nothing to record.
    pub(super) fn try_save_record(&self, id: &EndpointId, process: Option<ProcessIdentity>) -> io::Result<()> {
        let Some(slot) = self.slots.get(id) else {
            return Ok(());
        };
        let Some(order) = slot.order.clone() else {
            return Ok(());
        };

        let record = TaskRecord {
            order,
            netns: slot.netns.clone(),
            resolv_conf: slot.resolv_conf.clone(),
            process,
            container: slot.container.as_ref().map(|container| container.record.clone()),
            run: slot.run.clone(),
            restarts: slot.restarts,
            recent: slot.recent_restarts,
            addresses: slot.addresses.clone(),
            health: slot.health,
            since: match slot.state_entry.state {
                TaskState::Running => slot.state_entry.at,
                _ => 0,
            },
            draining: slot.draining,
            done: slot.final_status.clone(),
            done_reason: slot.final_status.as_ref().and_then(|status| status.reason),
        };
        self.store.save(&record)
    }
}

/// Kills the processes of a task that has no record. Call it before the detach, which removes the only name of their
/// network namespace.
pub(super) async fn kill_unrecorded_processes(netd: &Client, id: &EndpointId) -> Result<(), ApiError> {
    let endpoint: EndpointView = match netd.get(&format!("/v1/endpoints/{id}")).await {
        Err(e) if matches!(e.code, Code::NotFound | Code::NoCluster) => return Ok(()),
        endpoint => endpoint?,
    };
    let Ok(netns) = Netns::open(Path::new(&endpoint.netns)) else {
        // The processes are found by their namespace, so without it there are none to find.
        return Ok(());
    };

    // The session also covers the children that have changed their environment.
    let session = process::find_main_process(None, Path::new(&endpoint.netns), id).map(|leader| leader.pid());
    loop {
        let members = process::list_task_processes(netns.id(), id, session);
        if members.is_empty() {
            return Ok(());
        }
        process::kill_all(&members);
        tokio::time::sleep(KILL_INTERVAL).await;
    }
}
