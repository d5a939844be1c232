//! Starts, watches and signals the tasks that are Docker containers.
//!
//! The calls to the [`Engine`] run in background tasks. Their results come back to the supervisor as the messages
//! `Launched` and `ContainerEnded`, which this module turns into events of the task's state machine.

use std::{convert::Infallible, path::PathBuf, time::Duration};

use kernel::netns::Process;
use model::{EndpointId, api::TaskState, replica_files::Expectation};
use netd_support::sync::watch;
use tokio::{sync::mpsc, time::sleep};

use super::{
    Supervisor,
    slot::{Container, TaskSlot},
};
use crate::{
    container::{
        ContainerRecord, ContainerStart, Delay, Engine, FilesNotReady, Launched, Partners, PrepareFiles, api_mounts,
    },
    data::TaskFiles,
    messages::{SupervisorMessage, send},
    pidfd, process,
    secret_files::PreparedFiles,
    task::{ProcessEnd, TaskEvent, TaskOrder},
};

/// Least time between two reports of a slow start, since each travels to the managers.
const DELAY_REPORT_INTERVAL: Duration = Duration::from_secs(1);

impl TaskSlot {
    /// Claims the name of the container for a start. A start that the previous netd-run began keeps its container.
    pub(super) fn name_container(&mut self, engine: &Engine, order: &TaskOrder) {
        let name = self.run.as_ref().map(|run| run.container_name(&order.task));
        if self.container.as_ref().map(|container| &container.record.name) != name.as_ref() {
            self.container = name.map(|name| Container::new(engine.claim(name), ContainerRecord::default()));
        }
    }

    /// Stops the container with its own stop signal, by default SIGTERM.
    pub(super) fn terminate_container(&self, engine: &Engine) {
        if let Some(container) = &self.container {
            self.stop_container(engine, container.record.stop_signal.as_deref().unwrap_or("SIGTERM"));
        }
    }

    /// Ends any wait for Docker, and sends `signal` to the container. If the task is interrupted before Docker has
    /// confirmed the start, the container is killed instead.
    pub(super) fn stop_container(&self, engine: &Engine, signal: &str) {
        let Some(Container { record, stop, .. }) = &self.container else {
            return;
        };
        stop.send_replace(true);
        if let Some(process) = &self.process {
            engine.signal(&record.name, process, signal);
        } else if self.task.is_interrupted() {
            self.kill_unconfirmed(engine, &record.name);
        }
    }

    /// Releases the container to the sweep. If the task needs a lease, its processes are killed at once, because
    /// other nodes rely on its end when they start its successor.
    pub(super) fn drop_container(&mut self, engine: &Engine) {
        if let Some(container) = self.container.take()
            && self.task.needs_lease()
        {
            self.kill_unconfirmed(engine, &container.record.name);
        }
    }

    /// Kills a container whose start Docker has not confirmed, and prevents a later start. A dockerd that hangs or
    /// dies may have started it without saying so, or may yet do that.
    fn kill_unconfirmed(&self, engine: &Engine, name: &str) {
        if let Some(netns) = engine.forbid_start(name).or(self.netns_id) {
            process::kill_all(&process::list_task_processes(netns, self.task.id(), None));
        }
    }
}

impl Supervisor {
    /// Launches the container that [`TaskSlot::name_container`] has named. The result arrives as `Launched`.
    pub(super) fn start_container(
        &self,
        id: EndpointId,
        mut order: TaskOrder,
        files: PreparedFiles,
        partners: Partners,
    ) {
        let Some(slot) = self.slots.get(&id) else {
            return;
        };
        let (Some(container), Some(run)) = (&slot.container, &slot.run) else {
            return;
        };

        let identity = order.task.identity.clone();
        run.apply_to(&mut order.task);
        self.engine.redirect_api_mounts(&mut order.task.run);
        let network = partners.network.clone().unwrap_or_else(|| slot.network(&self.store));
        let mut start = ContainerStart {
            order,
            netns: network.netns,
            addresses: network.addresses,
            partners,
            resolv_conf: self.store.files(&id).resolv_conf,
            log: self.logs.path(&id),
            owners: files.owners,
            auth: files.registry_auth.map(|auth| auth.0),
        };

        let name = container.record.name.clone();
        let stop = container.stop.subscribe();
        let logs = self.logs.clone();
        let task = id.clone();
        let engine = self.engine.clone();
        let process_volumes = self.processes.volume_folder();
        let sender = self.sender.clone();
        netd_support::sync::spawn(async move {
            // `track_for_service` logs its own failures, none of which should prevent the start.
            let _ = netd_support::sync::spawn_blocking(move || logs.track_for_service(&task, &identity)).await;
            engine.use_host_gateway(&mut start.order.task).await;
            let prepare_files = prepare_files(engine.clone(), process_volumes.clone());
            let (delay, delays) = watch::channel(Delay::default());
            let launched = tokio::select! {
                launched = engine.launch(&name, &start, &*prepare_files, &stop, &delay) => launched,
                never = report_delays(&id, delays, &sender) => match never {},
            };
            let has_started = launched.is_ok();
            send(&sender, SupervisorMessage::Launched(id, launched.map(Box::new))).await;

            if has_started {
                let files = TaskFiles {
                    engine: &engine,
                    process_volumes: &process_volumes,
                    task: &start.order.task,
                };
                files.complete_origins().await;
            }
        });
    }

    pub(super) fn on_container_launched(&mut self, id: &EndpointId, launched: anyhow::Result<Box<Launched>>) {
        let identity = launched
            .as_ref()
            .ok()
            .and_then(|launched| launched.process.as_ref())
            .map(|process| self.identify_process(process));
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        let Launched {
            record,
            process,
            container_id,
            log_attributes,
        } = match launched {
            Ok(launched) => *launched,
            Err(e) => {
                let why = process::format_error(e.as_ref());
                tracing::warn!("{id}: {why}");
                slot.drop_container(&self.engine);
                return self.feed(id, TaskEvent::NotStarted(why));
            }
        };

        // The container may have exited already, which `TaskEvent::Started` expresses as pid 0.
        let pid = process.as_ref().map_or(0, Process::pid);
        let check = record.image_check();
        tracing::info!(task = %id, pid, container = record.name, "{id}: started");
        if let Some(container) = &mut slot.container {
            container.record = record;
        }
        if let Some(run) = &mut slot.run {
            run.details.container_id = container_id;
            run.details.log_attributes = log_attributes;
            run.enter_state(TaskState::Running);
        }
        slot.process = process;
        slot.enter_state(TaskState::Running, slot.restarts);
        self.save_record(id, identity);

        self.feed(id, TaskEvent::ImageCheck(check.map(Box::new)));
        self.feed(id, TaskEvent::Started { pid });
        self.follow_container(id);
        self.restart_for_new_partners();
    }

    /// Copies a started container's output until it ends, and then reports how it ended.
    pub(super) fn follow_container(&self, id: &EndpointId) {
        let Some(slot) = self.slots.get(id) else {
            return;
        };
        let Some(container) = &slot.container else {
            return;
        };

        if let Some(order) = &slot.order {
            let (engine, task) = (self.engine.clone(), order.task.clone());
            netd_support::sync::spawn(async move {
                match engine.mark_mounted_volumes(&task).await {
                    Ok(true) => engine.request_sweep(),
                    Ok(false) => {}
                    Err(e) => tracing::warn!("{}: a prune may delete its volume once it has stopped: {e:#}", task.id),
                }
            });
        }

        let name = container.record.name.clone();
        let stop = container.stop.subscribe();
        let leader = slot.process.as_ref().map(|process| (process.pid(), process.start()));
        let sockets = slot
            .order
            .as_ref()
            .map(|order| api_mounts(&order.task.run))
            .unwrap_or_default();
        let exit = slot.process.as_ref().map(pidfd::wait_for_exit);
        let id = id.clone();
        let engine = self.engine.clone();
        let sender = self.sender.clone();

        netd_support::sync::spawn(async move {
            let ended = async {
                if let Some(exit) = exit
                    && let Err(e) = exit.await
                {
                    tracing::error!("{id}: cannot be watched, so it is replaced: {e}");
                }
                send(&sender, SupervisorMessage::Task(id.clone(), TaskEvent::Exiting)).await;
                Box::pin(engine.wait_for_exit(&name, &stop)).await
            };
            let end = tokio::select! {
                end = ended => end,
                never = engine.follow_log(&name) => match never {},
                never = report_pauses(&id, &name, engine.paused(), &sender) => match never {},
                never = engine.renew_api_mounts(&name, leader, sockets) => match never {},
            };
            engine.finish_log(&name).await;
            send(&sender, SupervisorMessage::ContainerEnded(id, end)).await;
        });
    }

    pub(super) fn on_container_ended(&mut self, id: &EndpointId, end: ProcessEnd) {
        tracing::info!(task = %id, "{id}: {}", end.description);
        if let Some(run) = self.slots.get_mut(id).and_then(|slot| slot.run.as_mut()) {
            run.details.exit_code = end.code;
        }
        self.feed(id, TaskEvent::Exited(end));

        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        slot.process = None;
        slot.container = None;
        if let Some(probe) = slot.probe.take() {
            probe.abort();
        }

        // No process is left: the kernel ends a PID namespace's other processes before its first one. With
        // `--pid host`, containerd does.
        self.feed(id, TaskEvent::NoProcessLeft);
    }
}

async fn report_delays(
    id: &EndpointId,
    mut delays: watch::Receiver<Delay>,
    sender: &mpsc::Sender<SupervisorMessage>,
) -> Infallible {
    loop {
        if delays.changed().await.is_ok() {
            let Delay { why, reason, move_away } = delays.borrow_and_update().clone();
            send(
                sender,
                SupervisorMessage::Task(id.clone(), TaskEvent::Delayed { why, reason, move_away }),
            )
            .await;
        }
        sleep(DELAY_REPORT_INTERVAL).await;
    }
}

async fn report_pauses(
    id: &EndpointId,
    name: &String,
    mut paused: watch::Receiver<Vec<String>>,
    sender: &mpsc::Sender<SupervisorMessage>,
) -> Infallible {
    let mut is_paused = false;
    while paused.wait_for(|names| names.contains(name) != is_paused).await.is_ok() {
        is_paused = !is_paused;
        send(
            sender,
            SupervisorMessage::Task(id.clone(), TaskEvent::Paused(is_paused)),
        )
        .await;
    }
    std::future::pending().await
}

fn prepare_files(engine: Engine, process_volumes: PathBuf) -> Box<PrepareFiles> {
    Box::new(move |task| {
        let engine = engine.clone();
        let process_volumes = process_volumes.clone();
        Box::pin(async move {
            let files = TaskFiles {
                engine: &engine,
                process_volumes: &process_volumes,
                task: &task,
            };
            // The check before this start could not see the volumes and ports of an image that had yet to be pulled.
            let mut expected = task.details.expected_files.iter();
            if expected.any(|files| files.kind != Expectation::Mounted) {
                files
                    .check()
                    .await
                    .map_err(|obstacle| FilesNotReady::Held(obstacle.why))?;
            }
            files
                .record_origins()
                .await
                .map_err(|e| FilesNotReady::Unavailable(e.to_string()))
        })
    })
}
