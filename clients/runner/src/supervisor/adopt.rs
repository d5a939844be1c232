//! Records tasks, and adopts them from the records of the previous run.

use kernel::netns::{Netns, Process};
use model::{EndpointId, api::TaskState};

use super::{
    Supervisor,
    slot::{Container, TaskSlot},
};
use crate::{
    process::{self, ProcessMarks},
    record::TaskRecord,
    task::{Leftover, Task},
};

impl Supervisor {
    pub(super) fn marks(&self, process: &Process) -> ProcessMarks {
        ProcessMarks {
            pid: process.pid(),
            start: process.start(),
            boot: self.boot.clone(),
        }
    }

    /// Adopts a task from the previous run.
    pub(super) fn adopt(&mut self, record: TaskRecord) {
        let id = record.order.task.id.clone();
        let is_container = record.order.task.run.image.is_some();
        let found = match &record.process {
            // The next start finds the container by its name.
            None if is_container => None,
            marks => process::find(marks.as_ref(), &record.netns, &id),
        };
        let pid = match record.container {
            // A container counts as running until Docker has given its exit status.
            Some(_) => record.process.as_ref().map(|marks| marks.pid),
            None => found.as_ref().map(Process::pid),
        };
        let netns_id = Netns::open(&record.netns).ok().map(|n| n.id());
        let found_so = Leftover {
            order: record.order.clone(),
            pid,
            restarts: record.restarts,
            recent: record.recent,
            attached: netns_id.is_some(),
            health: record.health,
            draining: record.draining,
            image_check: record.container.as_ref().and_then(|c| c.image_check()),
            done: record.done.clone().filter(|_| pid.is_none()),
        };
        let mut slot = TaskSlot::new(Task::found(self.now(), found_so));
        // A reboot, which takes the namespace too, is no failure of the task.
        if pid.is_none() && record.process.is_some() && netns_id.is_some() {
            slot.task.lose_exit_status();
        }
        slot.netns_id = netns_id;
        slot.netns.clone_from(&record.netns);
        slot.resolv_conf.clone_from(&record.resolv_conf);
        slot.restarts = record.restarts;
        slot.reported_restarts = Some(record.restarts);
        slot.run = record.run;
        slot.recent = record.recent;
        slot.addresses.clone_from(&record.addresses);
        slot.draining = record.draining;
        slot.health = record.health;
        slot.done.clone_from(&record.done);
        if record.since > 0 {
            slot.since = (TaskState::Running, record.restarts, record.since);
        }
        slot.order = Some(record.order);
        slot.session = pid.or(record.process.as_ref().map(|m| m.pid));
        slot.container = record
            .container
            .map(|c| Container::new(self.engine.claim(c.name.clone()), c));
        match &found {
            Some(p) => tracing::info!(task = %id, pid = p.pid(), "{id}: found running"),
            None => tracing::info!(task = %id, "{id}: ended while netd-run was not running"),
        }
        if pid.is_some() {
            self.logs.begin(&id);
        }
        let marks = found.as_ref().map(|p| self.marks(p));
        slot.process = found;
        self.slots.insert(id.clone(), slot);
        if marks.is_some() && record.process.is_none() {
            self.save(&id, marks);
        }
        if !is_container {
            self.adopt_processes(&id);
        } else if pid.is_some() {
            self.follow_container(&id);
        }
    }

    /// Updates the record of a task whose process runs.
    pub(super) fn save_running(&self, id: &EndpointId) {
        if let Some(process) = self.slots.get(id).and_then(|slot| slot.process.as_ref()) {
            self.save(id, Some(self.marks(process)));
        }
    }

    pub(super) fn save(&self, id: &EndpointId, process: Option<ProcessMarks>) {
        let Some(slot) = self.slots.get(id) else {
            return;
        };
        let Some(order) = slot.order.clone() else {
            return;
        };
        let record = TaskRecord {
            order,
            netns: slot.netns.clone(),
            resolv_conf: slot.resolv_conf.clone(),
            process,
            container: slot.container.as_ref().map(|c| c.record.clone()),
            run: slot.run.clone(),
            restarts: slot.restarts,
            recent: slot.recent,
            addresses: slot.addresses.clone(),
            health: slot.health,
            since: match slot.since {
                (TaskState::Running, _, at) => at,
                _ => 0,
            },
            draining: slot.draining,
            done: slot.done.clone(),
        };
        if let Err(e) = self.store.save(&record) {
            tracing::error!("{id}: cannot be recorded, a restart of netd-run may lose it: {e}");
        }
    }
}
