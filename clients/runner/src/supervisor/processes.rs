//! The supervisor's steps for tasks that are processes of the host.

use std::time::Duration;

use kernel::netns::{NetnsId, Process};
use model::{EndpointId, api::TaskState, spec::linux};
use nix::sys::signal::Signal;
use tokio::time::sleep;

use super::{Supervisor, slot::TaskSlot};
use crate::{
    messages::{SupervisorMessage, send, watch_process},
    process,
    task::{TaskEvent, TaskOrder},
};

/// Poll interval for a task's leftover processes. The kernel signals the exit of a process, but not of a group.
const LOOK: Duration = Duration::from_millis(50);

impl TaskSlot {
    pub(super) fn terminate_processes(&self) {
        let name = self.order.as_ref().and_then(|o| o.task.run.stop_signal.as_deref());
        let number = name.and_then(linux::signal_number);
        self.signal_group(number.map_or(Signal::SIGTERM as i32, i32::from));
    }

    pub(super) fn kill_processes(&self) {
        self.signal_group(Signal::SIGKILL as i32);
        if let Some(netns) = self.netns_id {
            process::kill_all(&process::members(netns, self.task.id(), self.session));
        }
    }

    fn signal_group(&self, signal: i32) {
        if let Some(Err(e)) = self.process.as_ref().map(|p| p.signal_by_number(signal)) {
            tracing::warn!("{}: {}", self.task.id(), process::why(&e));
        }
    }
}

impl Supervisor {
    pub(super) fn start_process(&self, id: EndpointId, order: TaskOrder) {
        let Some(slot) = self.slots.get(&id) else {
            return;
        };
        let (netns, text, own) = (slot.netns.clone(), slot.resolv_conf.clone(), slot.own());
        let (store, logs, sender) = (self.store.clone(), self.logs.clone(), self.sender.clone());
        let processes = self.processes.clone();
        tokio::spawn(async move {
            let (name, log) = (id.clone(), logs.path(&id));
            let started = tokio::task::spawn_blocking(move || {
                logs.begin_for(&name, &order.task.identity);
                logs.trim(&name);
                let files = store.files(&name).write(&text, &own)?;
                processes.start(&order, &netns, &files, &log)
            });
            let answer = match started.await {
                Ok(answer) => SupervisorMessage::Started(id, answer),
                // The blocking pool only shuts down at exit.
                Err(e) => SupervisorMessage::Task(id, TaskEvent::NotStarted(e.to_string())),
            };
            send(&sender, answer).await;
        });
    }

    pub(super) fn process_started(&mut self, id: &EndpointId, process: Process) {
        let pid = process.pid();
        let marks = self.marks(&process);
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        slot.session = Some(pid);
        slot.since(TaskState::Running, slot.restarts);
        watch_process(id.clone(), &process, self.sender.clone());
        slot.process = Some(process);
        self.save(id, Some(marks));
        tracing::info!(task = %id, pid, "{id}: started");
        self.feed(id, TaskEvent::Started { pid });
    }

    /// Handles the exit of a task's main process. Its group may live on.
    pub(super) fn ended(&mut self, id: &EndpointId) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        let end = process::ending(slot.process.take().and_then(|mut p| p.reap()));
        let end = self.processes.explain(id, end);
        tracing::info!(task = %id, "{id}: {}", end.how);
        if let Some(probe) = slot.probe.take() {
            probe.abort();
        }
        if let Some(netns) = slot.netns_id {
            let (id, session, sender) = (id.clone(), slot.session, self.sender.clone());
            slot.sweep = Some(tokio::spawn(async move {
                while !members(netns, &id, session).await.is_empty() {
                    sleep(LOOK).await;
                }
                send(&sender, SupervisorMessage::Task(id, TaskEvent::Empty)).await;
            }));
        }
        let known = slot.netns_id.is_some();
        self.feed(id, TaskEvent::Exited(end));
        if !known {
            self.feed(id, TaskEvent::Empty);
        }
    }

    /// Resumes the watch of an adopted task.
    pub(super) fn adopt_processes(&self, id: &EndpointId) {
        let Some(slot) = self.slots.get(id) else {
            return;
        };
        match &slot.process {
            Some(process) => watch_process(id.clone(), process, self.sender.clone()),
            // Leftover processes would interfere with the restart.
            None => slot.kill_processes(),
        }
    }
}

async fn members(netns: NetnsId, id: &EndpointId, session: Option<u32>) -> Vec<process::Member> {
    let id = id.clone();
    tokio::task::spawn_blocking(move || process::members(netns, &id, session))
        .await
        .unwrap_or_default()
}
