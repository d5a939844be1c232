//! Starts, watches and signals the tasks that are plain processes of the host.
//!
//! A task ends in two steps. The state machine gets `Exited` when the main process has exited, and `NoProcessLeft` when
//! none of the task's other processes is left.

use std::{collections::BTreeSet, time::Duration};

use kernel::netns::{NetnsId, Process};
use model::{EndpointId, api::TaskState, spec::linux};
use nix::sys::signal::Signal;
use tokio::time::sleep;

use super::{Supervisor, actions::retry_start, slot::TaskSlot};
use crate::{
    data::TaskFiles,
    messages::{SupervisorMessage, send, watch_process},
    process,
    task::{TaskEvent, TaskOrder},
};

/// Poll interval for a task's leftover processes. The kernel signals the exit of a process, but not of a group.
const LEFTOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl TaskSlot {
    /// Sends the service's stop signal, by default SIGTERM, to the task's process group.
    pub(super) fn terminate_processes(&self) {
        let name = self
            .order
            .as_ref()
            .and_then(|order| order.task.run.stop_signal.as_deref());
        let number = name.and_then(linux::signal_number);
        self.signal_group(number.map_or(Signal::SIGTERM as i32, i32::from));
    }

    /// Kills the task's process group, and any of its processes that have left the group.
    pub(super) fn kill_processes(&self) {
        self.signal_group(Signal::SIGKILL as i32);
        if let Some(netns) = self.netns_id {
            process::kill_all(&process::list_task_processes(netns, self.task.id(), self.session));
        }
    }

    fn signal_group(&self, signal: i32) {
        if let Some(Err(e)) = self.process.as_ref().map(|process| process.signal_by_number(signal)) {
            tracing::warn!("{}: {}", self.task.id(), process::format_error(&e));
        }
    }
}

impl Supervisor {
    pub(super) fn start_process(&self, id: EndpointId, order: TaskOrder) {
        let Some(slot) = self.slots.get(&id) else {
            return;
        };

        let netns = slot.netns.clone();
        let resolv_conf = slot.resolv_conf.clone();
        let settings = slot.file_settings();
        let store = self.store.clone();
        let logs = self.logs.clone();
        let sender = self.sender.clone();
        let processes = self.processes.clone();
        let engine = self.engine.clone();

        netd_support::sync::spawn(async move {
            let task_files = TaskFiles {
                engine: &engine,
                process_volumes: &processes.volume_folder(),
                task: &order.task.clone(),
            };
            if let Err(why) = task_files.record_origins().await {
                return retry_start(&sender, id, why.to_string()).await;
            }

            let task = id.clone();
            let log = logs.path(&id);
            let started = netd_support::sync::spawn_blocking(move || {
                logs.track_for_service(&task, &order.task.identity);
                logs.trim(&task, crate::logs::Writer::NetdRun);
                let files = store.files(&task).write(&resolv_conf, &settings)?;
                processes.start(&order, &netns, &files, &log)
            });
            let answer = match started.await {
                Ok(answer) => SupervisorMessage::ProcessStarted(id, answer),
                // The blocking pool only shuts down at exit.
                Err(e) => SupervisorMessage::Task(id, TaskEvent::NotStarted(e.to_string())),
            };
            let has_started = matches!(answer, SupervisorMessage::ProcessStarted(_, Ok(_)));
            send(&sender, answer).await;
            if has_started {
                task_files.complete_origins().await;
            }
        });
    }

    pub(super) fn on_process_started(&mut self, id: &EndpointId, process: Process) {
        let pid = process.pid();
        let identity = self.identify_process(&process);
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };

        slot.session = Some(pid);
        slot.enter_state(TaskState::Running, slot.restarts);
        watch_process(id.clone(), &process, self.sender.clone());
        slot.process = Some(process);
        self.save_record(id, Some(identity));

        tracing::info!(task = %id, pid, "{id}: started");
        self.feed(id, TaskEvent::Started { pid });
    }

    /// Handles the exit of a task's main process. Its group may live on.
    pub(super) fn on_process_exited(&mut self, id: &EndpointId) {
        let main_processes = self.slots.values().filter_map(|slot| slot.process.as_ref());
        let mut others = BTreeSet::from_iter(main_processes.map(Process::pid));
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };

        let end = process::describe_exit(slot.process.take().and_then(|mut process| process.reap()));
        let end = self.processes.note_out_of_memory(id, end);
        tracing::info!(task = %id, "{id}: {}", end.description);
        if let Some(probe) = slot.probe.take() {
            probe.abort();
        }

        if let Some(netns) = slot.netns_id {
            let id = id.clone();
            let session = slot.session;
            let sender = self.sender.clone();
            slot.leftover_watch = Some(netd_support::sync::spawn(async move {
                // Only the first search skips the other tasks' main processes, whose ids may be reused later.
                while !list_members(netns, &id, session, std::mem::take(&mut others))
                    .await
                    .is_empty()
                {
                    sleep(LEFTOVER_POLL_INTERVAL).await;
                }
                send(&sender, SupervisorMessage::Task(id, TaskEvent::NoProcessLeft)).await;
            }));
        }

        let is_polling = slot.netns_id.is_some();
        self.feed(id, TaskEvent::Exited(end));
        if !is_polling {
            // Without a namespace, no leftovers can be found.
            self.feed(id, TaskEvent::NoProcessLeft);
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

async fn list_members(
    netns: NetnsId,
    id: &EndpointId,
    session: Option<u32>,
    others: BTreeSet<u32>,
) -> Vec<process::TaskProcess> {
    let id = id.clone();
    netd_support::sync::spawn_blocking(move || process::list_task_processes_except(netns, &id, session, &others))
        .await
        .unwrap_or_default()
}
