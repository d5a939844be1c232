//! Executes the actions that a task's state machine returns.
//!
//! The event loop must not wait. So slow work is spawned, and sends its result back as a [`SupervisorMessage`].
//! A start has three steps: it records the task, fetches its secrets and configs, and launches it.

use std::time::Duration;

use kernel::netns::Netns;
use model::{
    EndpointId,
    api::{EndpointCreate, TaskState, TaskStatus},
    spec::Health,
};

use super::{Supervisor, adopt::kill_unrecorded_processes};
use crate::{
    data_guard::Inspection,
    files,
    health::CheckedTask,
    messages::{SupervisorMessage, send},
    secret_files::{PrepareError, PreparedFiles},
    task::{AttachFailure, TaskAction, TaskEvent, TaskOrder},
};

/// Pause of a start that waits for another task of this node.
const START_RETRY_DELAY: Duration = Duration::from_millis(250);

impl Supervisor {
    pub(super) fn execute(&mut self, id: &EndpointId, action: TaskAction) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };

        match action {
            TaskAction::Attach(body) => self.attach(id.clone(), body),
            TaskAction::CheckFiles(order) => self.check_files(id.clone(), order),
            TaskAction::CheckData => self.check_data(id, Inspection::default()),
            TaskAction::Start { order, restarts } => self.start(id.clone(), *order, restarts),
            TaskAction::Drain { timeout_ms } => self.drain(id, timeout_ms),
            TaskAction::Terminate => {
                if slot.container.is_some() {
                    slot.terminate_container(&self.engine);
                } else {
                    slot.terminate_processes();
                }
                self.serve_if_signal_is_ignored(id);
            }
            TaskAction::Kill if slot.container.is_some() => slot.stop_container(&self.engine, "SIGKILL"),
            TaskAction::Kill => slot.kill_processes(),
            TaskAction::Detach => self.detach(id.clone()),
            TaskAction::Report(status) => self.report(id, status),
            TaskAction::Probe { number, health } => self.probe(id.clone(), number, *health),
            TaskAction::SaveRecord { recent, done } => {
                slot.drop_container(&self.engine);
                slot.recent_restarts = recent;
                slot.final_status = done.map(|done| TaskStatus {
                    at: slot.enter_state(done.state, done.restarts),
                    ..done
                });
                self.save_record(id, None);
            }
            TaskAction::Forget => {
                // The task may have been unassigned while it renewed its namespace.
                self.secrets.remove(id);
                self.processes.release(id.as_str());
                self.store.forget(id);
                self.logs.untrack(id);
                self.slots.remove(id);
            }
        }
    }

    /// Asks netd for the task's endpoint. For a container, also follows Docker's `userns-remap` and DNS settings.
    fn attach(&mut self, id: EndpointId, mut body: EndpointCreate) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };

        // A task whose record was unreadable is detached before it attaches again, which has killed its processes.
        slot.has_unreadable_record = false;
        if slot.order.is_none()
            && let Err(e) = self.store.note_attach(&id)
        {
            // Without the note, a restart of netd-run would leave the endpoint behind.
            return self.feed(&id, TaskEvent::NotAttached(AttachFailure::local(format!("{e:#}"))));
        }

        let sender = self.sender.clone();
        let netd = self.netd.clone();
        let endpoint_lock = slot.endpoint_lock.clone();
        let engine = self.engine.clone();
        // `None` for a process, and for a container on the host's network, which Docker sets up by itself.
        let container_spec = slot
            .task
            .current_run()
            .filter(|run| run.image.is_some() && !run.host_network)
            .cloned();
        let awaits_container = container_spec.is_some() && slot.container.is_none();
        netd_support::sync::spawn(async move {
            if awaits_container && let Err(e) = engine.prepare_namespaces(&netd, endpoint_lock.clone(), &id).await {
                let failure = AttachFailure::local(crate::process::format_error(e.as_ref()));
                return send(&sender, SupervisorMessage::Attached(id, Err(failure))).await;
            }

            body.netns = engine.own_netns(&id);
            let mut answer = netd.attach(endpoint_lock, &id, &body).await;
            if let (Ok(view), Some(container_spec)) = (&mut answer, container_spec)
                && let Err(e) = engine.apply_dns(&netd, &id, &container_spec, view).await
            {
                answer = Err(e);
            }
            let answer = answer.map(Box::new).map_err(AttachFailure::from);
            send(&sender, SupervisorMessage::Attached(id, answer)).await;
        });
    }

    fn drain(&mut self, id: &EndpointId, timeout_ms: u64) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };

        let sender = self.sender.clone();
        let netd = self.netd.clone();
        let endpoint_lock = slot.endpoint_lock.clone();
        let task = id.clone();
        slot.drain = Some(netd_support::sync::spawn(async move {
            netd.drain(endpoint_lock, &task, timeout_ms).await;
            send(&sender, SupervisorMessage::Task(task, TaskEvent::Drained)).await;
        }));
        slot.draining = true;
        self.save_running(id);
    }

    /// Releases the task's secrets, container, endpoint and namespaces.
    fn detach(&mut self, id: EndpointId) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };

        // A restart must need no manager, so it keeps the secrets.
        let is_renewal = slot.task.renews_namespace();
        if !is_renewal {
            self.secrets.remove(&id);
        }
        slot.drop_container(&self.engine);
        if let Some(drain) = slot.drain.take() {
            drain.abort();
        }

        let sender = self.sender.clone();
        let netd = self.netd.clone();
        let endpoint_lock = slot.endpoint_lock.clone();
        let engine = self.engine.clone();
        let client = self.client.clone();
        let has_unreadable_record = slot.has_unreadable_record;
        netd_support::sync::spawn(async move {
            // A request to detach that has timed out may still take effect, under the restarted task. So ask first.
            if is_renewal && !netd.is_answering(&id).await {
                return send(&sender, SupervisorMessage::Task(id, TaskEvent::NotRenewed)).await;
            }
            if has_unreadable_record && let Err(e) = kill_unrecorded_processes(&client, &id).await {
                return send(&sender, SupervisorMessage::Task(id, TaskEvent::NotDetached(e.message))).await;
            }
            let event = match netd.detach(endpoint_lock, &id).await {
                Ok(()) => match engine.remove_namespaces(&id) {
                    Ok(()) => TaskEvent::Detached,
                    Err(e) => TaskEvent::NotDetached(e.to_string()),
                },
                Err(e) => {
                    tracing::warn!("{id}: not detached: {e}");
                    TaskEvent::NotDetached(e.message)
                }
            };
            send(&sender, SupervisorMessage::Task(id, event)).await;
        });
    }

    /// Completes `status` with what only the supervisor knows, and queues it for netd.
    fn report(&mut self, id: &EndpointId, mut status: TaskStatus) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };

        // A node that is cut off cannot deliver its reports, so log these too.
        if slot.task.awaits_lease() || slot.task.is_interrupted() {
            tracing::info!(task = %id, "{id}: {}", status.message);
        }

        slot.update_run_and_add_to(&mut status);
        if let (TaskState::Shutdown, Some(problem)) = (status.state, &self.handover_problem) {
            status.message.clone_from(problem);
        }
        status.log = Some(self.logs.path(id).display().to_string());
        // A time of 0 means that the status has not been stamped yet.
        if status.at == 0 {
            status.at = slot.enter_state(status.state, status.restarts);
        }

        // The health of a paused task is not recorded: the next netd-run learns of a pause from Docker.
        let health_changed = slot.health != status.health && !slot.task.is_paused();
        if health_changed {
            slot.health = status.health;
        }
        self.reports.push(id.clone(), status);
        if health_changed {
            self.save_running(id);
        }
    }

    fn probe(&mut self, id: EndpointId, number: u32, health: Health) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        let network = slot.network(&self.store);
        let target = CheckedTask {
            netns: network.netns,
            addresses: network.addresses,
            leader: slot.process.as_ref().map(|process| (process.pid(), process.start())),
            order: slot.order.clone(),
            container: slot
                .container
                .as_ref()
                .map(|container| (self.engine.docker().clone(), container.record.name.clone())),
            output: self.store.health_output(&id),
        };

        let checker = self.checker.clone();
        let sender = self.sender.clone();
        slot.probe = Some(netd_support::sync::spawn(async move {
            let (answer, run) = checker.run_probe(&health, target).await;
            let event = TaskEvent::Probed { number, answer };
            send(&sender, SupervisorMessage::Probed(id, event, run)).await;
        }));
    }

    /// Begins a start: records the task, and fetches its files. [`Self::launch`] continues when they are there.
    fn start(&mut self, id: EndpointId, order: TaskOrder, restarts: u32) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };

        if let Some(watch) = slot.leftover_watch.take() {
            watch.abort();
        }
        slot.name_container(&self.engine, &order);
        slot.order = Some(order.clone());
        slot.restarts = restarts;
        slot.final_status = None;
        slot.draining = false;
        slot.netns_id = Netns::open(&slot.netns).ok().map(|netns| netns.id());
        slot.session = None;

        let text = files::merge_resolv_conf(&slot.resolv_conf, &order.task.run);
        if let Err(e) = self.store.save_resolv_conf(&id, &text) {
            return self.reject_start(id, format!("cannot write its resolv.conf: {e}"));
        }

        // Save first, so that after a crash the next run searches for the process or container. Without the record it
        // would start the task a second time.
        if let Err(e) = self.try_save_record(&id, None) {
            return self.reject_start(id, format!("cannot write its record: {e}"));
        }
        self.store.end_attach(&id);
        self.fetch_files(id, order);
    }

    fn reject_start(&self, id: EndpointId, why: String) {
        let sender = self.sender.clone();
        netd_support::sync::spawn(async move {
            send(&sender, SupervisorMessage::Task(id, TaskEvent::NotStarted(why))).await
        });
    }

    fn fetch_files(&self, id: EndpointId, order: TaskOrder) {
        let secrets = self.secrets.clone();
        let sender = self.sender.clone();
        let run = self.slots.get(&id).and_then(|slot| slot.run.as_ref());
        let run = run.map(|run| run.details.id.clone());
        netd_support::sync::spawn(async move {
            let message = match secrets.prepare(&order.task, run).await {
                Ok(files) => SupervisorMessage::Prepared(id, Box::new(files)),
                Err(error) => SupervisorMessage::NotPrepared(id, error),
            };
            send(&sender, message).await;
        });
    }

    /// Tries a start again soon, without counting an attempt.
    pub(super) fn delay_start(&self, id: &EndpointId, why: String) {
        let id = id.clone();
        let sender = self.sender.clone();
        netd_support::sync::spawn(async move { retry_start(&sender, id, why).await });
    }

    /// Retries or fails a start that could not be prepared. A retryable error, such as an absent manager, is no
    /// fault of the task, so it does not count against the restart policy.
    pub(super) fn on_prepare_failed(&mut self, id: EndpointId, error: PrepareError) {
        let PrepareError { why, retryable } = error;
        let order_to_retry = match self.slots.get(&id) {
            Some(slot) if retryable && !slot.task.is_wait_obsolete() => slot.order.clone(),
            _ => None,
        };
        let Some(order) = order_to_retry else {
            return self.feed(&id, TaskEvent::NotStarted(why));
        };
        self.feed(
            &id,
            TaskEvent::Delayed {
                why,
                reason: None,
                move_away: false,
            },
        );
        self.fetch_files(id, order);
    }

    /// Continues a start once the task's secrets and configs are there.
    pub(super) fn launch(&mut self, id: EndpointId, mut files: PreparedFiles) {
        let Some(mut order) = self.slots.get(&id).and_then(|slot| slot.order.clone()) else {
            return;
        };
        if let Some(why) = order.task.details.invalid.take() {
            return self.on_prepare_failed(id, PrepareError { why, retryable: false });
        }
        if self.slots.get(&id).is_some_and(|slot| slot.task.is_interrupted()) {
            return self.feed(&id, TaskEvent::NotStarted("the start was cancelled".into()));
        }

        let partners = match self.find_partners(&order.task) {
            Ok(partners) => partners,
            Err(error) if error.retryable => return self.delay_start(&id, error.why),
            Err(error) => return self.on_prepare_failed(id, error),
        };
        if !self.claim_resources(&id, &order.task) {
            // A stopping task still has them. `claim_resources` has scheduled another try.
            return;
        }

        order.task.run.mounts.append(&mut files.mounts);
        match order.task.run.image {
            Some(_) => self.start_container(id, order, files, partners),
            None => self.start_process(id, order),
        }
    }
}

/// Pauses, and then has the supervisor try a start again.
pub(super) async fn retry_start(sender: &tokio::sync::mpsc::Sender<SupervisorMessage>, id: EndpointId, why: String) {
    tokio::time::sleep(START_RETRY_DELAY).await;
    let error = PrepareError { why, retryable: true };
    send(sender, SupervisorMessage::NotPrepared(id, error)).await;
}
