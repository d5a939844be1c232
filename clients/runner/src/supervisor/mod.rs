//! The event loop of netd-run.
//!
//! The [`Supervisor`] keeps a [`TaskSlot`] for each task, with its state machine and its resources. It turns netd's
//! assignments, timers and the results of background work into events, feeds them to the state machines, and
//! executes the actions that they return. Times are durations since the supervisor's start.
//!
//! A *lease* is a leader's recent confirmation of a task, without which one with `--stop-when-cut-off` must stop.

mod actions;
mod adopt;
mod containers;
mod data_check;
mod generic_resources;
mod ignored_signal;
mod partners;
mod processes;
mod shown_health;
mod shutdown;
mod slot;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
    time::Duration,
};

use anyhow::Context as _;
use model::{
    EndpointId,
    api::{EndpointView, ProbeRun},
};
use netd_client::Client;
use slot::TaskSlot;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use crate::{
    container::Engine,
    files,
    health::Checker,
    leases::LeaseFile,
    logs::{Logs, Writer},
    messages::{AssignmentsLine, SupervisorMessage, watch_assignments},
    netd::Netd,
    process::{self, Processes},
    record::RecordStore,
    report::{Reports, report_problems},
    secret_files::SecretFiles,
    task::{AttachFailure, Task, TaskEvent, TaskOrder},
};

/// Capacity of the message queue. Senders wait when it is full.
const INBOX_CAPACITY: usize = 1024;

/// Interval of log rotation, log sweeping and `/etc/hosts` updates.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(30);

/// Interval at which leases are read. It must be well below 1 s, the margin that a task's successor waits after
/// the task should have stopped.
const LEASE_READ_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the tasks of a node.
pub(crate) struct Supervisor {
    netd: Netd,
    secrets: SecretFiles,
    client: Client,
    store: RecordStore,
    logs: Logs,
    engine: Engine,
    processes: Processes,
    /// The kernel's boot id.
    boot_id: String,
    slots: BTreeMap<EndpointId, TaskSlot>,
    reports: Reports,
    checker: Checker,
    sender: mpsc::Sender<SupervisorMessage>,
    inbox: mpsc::Receiver<SupervisorMessage>,
    started: Instant,
    leases: LeaseFile,
    /// When to read the leases next.
    leases_due: Duration,
    /// netd may have restarted and forgotten the reports, so resend them after the next assignments.
    reconnected: bool,
    /// Why this host kept a floating address at its shutdown. The tasks' last reports carry it, since they outlive
    /// the host.
    handover_problem: Option<String>,
}

impl Supervisor {
    /// Creates a supervisor and adopts the tasks of the previous run.
    pub(crate) fn new(
        client: Client,
        leases: LeaseFile,
        store: RecordStore,
        logs: Logs,
        engine: Engine,
        processes: Processes,
    ) -> anyhow::Result<Self> {
        let (sender, inbox) = mpsc::channel(INBOX_CAPACITY);
        let boot = kernel::netns::boot_id().context("cannot read the machine's boot id from /proc")?;
        let mut supervisor = Supervisor {
            netd: Netd::new(client.clone()),
            secrets: SecretFiles::new(store.folder(), client.clone()),
            client,
            store,
            logs,
            engine,
            processes,
            boot_id: boot,
            slots: BTreeMap::new(),
            reports: Reports::default(),
            checker: Checker::default(),
            sender,
            inbox,
            started: Instant::now(),
            leases,
            leases_due: LEASE_READ_INTERVAL,
            reconnected: true,
            handover_problem: None,
        };

        for record in supervisor.store.load()? {
            supervisor.adopt(record);
        }
        for id in supervisor.store.interrupted_attaches() {
            supervisor
                .slots
                .insert(id.clone(), TaskSlot::new(Task::adopt_attaching(id)));
        }
        for id in supervisor.store.unreadable_records() {
            supervisor.adopt_without_record(id);
        }
        supervisor.processes.sweep(supervisor.slots.keys());
        Ok(supervisor)
    }

    /// Spawns the background tasks, and runs the event loop for ever.
    pub(crate) async fn run(&mut self) {
        netd_support::sync::spawn(watch_assignments(self.client.clone(), self.sender.clone()));
        netd_support::sync::spawn(self.reports.clone().run(self.client.clone()));
        netd_support::sync::spawn(report_problems(self.client.clone()));
        netd_support::sync::spawn(self.engine.clone().run_maintenance());
        netd_support::sync::spawn(self.engine.clone().report_description(self.client.clone()));
        netd_support::sync::spawn(self.engine.clone().follow_events());
        netd_support::sync::spawn(self.engine.clone().follow_register());

        let mut maintenance = tokio::time::interval(MAINTENANCE_INTERVAL);
        loop {
            tokio::select! {
                _ = maintenance.tick() => {
                    self.maintain_logs();
                    self.maintain_files();
                }
                () = self.step() => {}
            }
        }
    }

    async fn step(&mut self) {
        match self.next_message().await {
            Some(message) => self.handle_message(message),
            None => self.tick(),
        }
    }

    /// Returns the next message, or `None` when a timer fires. Cancel-safe.
    async fn next_message(&mut self) -> Option<SupervisorMessage> {
        let leases_due = self
            .slots
            .values()
            .any(|slot| slot.task.needs_lease())
            .then_some(self.leases_due);
        // A flood of messages must not keep a task alive beyond its lease.
        if leases_due.is_some_and(|at| at <= self.now()) {
            return None;
        }

        let timer = self
            .slots
            .values()
            .filter_map(|slot| slot.task.next_timer())
            .chain(leases_due)
            .min()
            .map(|at| self.started + at);
        tokio::select! {
            biased;
            message = self.inbox.recv() => message,
            () = sleep_until(timer.unwrap_or(self.started)), if timer.is_some() => None,
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn read_leases(&mut self) {
        self.leases_due = self.now() + LEASE_READ_INTERVAL;
        let leased = self.slots.iter().filter(|(_, slot)| slot.task.needs_lease());
        let leased: Vec<EndpointId> = leased.map(|(id, _)| id.clone()).collect();
        if leased.is_empty() {
            return;
        }

        let mut ages = self.leases.ages();
        for id in leased {
            self.feed(&id, TaskEvent::Lease { age: ages.remove(&id) });
        }
    }

    /// Fires the timers that are due.
    fn tick(&mut self) {
        if self.leases_due <= self.now() {
            self.read_leases();
        }

        let now = self.now();
        let due: Vec<EndpointId> = self
            .slots
            .values()
            .filter(|slot| slot.task.next_timer().is_some_and(|at| at <= now))
            .map(|slot| slot.task.id().clone())
            .collect();
        for id in due {
            self.feed(&id, TaskEvent::Tick);
        }
    }

    fn maintain_logs(&self) {
        let logs = self.logs.clone();
        let writers = self.slots.iter().map(|(id, slot)| match slot.container {
            Some(_) => (id.clone(), Writer::NetdRun),
            None => (id.clone(), Writer::Process),
        });
        let living = writers.collect();
        netd_support::sync::spawn_blocking(move || logs.maintain(&living));
    }

    /// Updates the tasks' copies of host files, and removes leftover secrets and namespaces.
    fn maintain_files(&self) {
        let unfinished = self.slots.iter().filter(|(_, slot)| slot.final_status.is_none());
        self.secrets.sweep(&unfinished.map(|(id, _)| id).collect());
        self.engine.sweep_namespaces(|id| self.slots.contains_key(id));

        let running = self
            .slots
            .iter()
            .filter(|(_, slot)| slot.process.is_some() && slot.container.is_none());
        let hosts_files: Vec<_> = running
            .map(|(id, slot)| (self.store.files(id), slot.file_settings()))
            .collect();
        netd_support::sync::spawn_blocking(move || {
            hosts_files.iter().for_each(|(files, own)| files.refresh_hosts(own))
        });
    }

    fn handle_message(&mut self, message: SupervisorMessage) {
        match message {
            SupervisorMessage::Assignments(assignments) => self.apply_assignments(*assignments),
            SupervisorMessage::Connected => self.reconnected = true,
            SupervisorMessage::Prepared(id, files) => self.launch(id, *files),
            SupervisorMessage::NotPrepared(id, error) => self.on_prepare_failed(id, error),
            SupervisorMessage::Attached(id, Ok(view)) => self.on_attached(&id, &view),
            SupervisorMessage::Attached(id, Err(why)) => self.feed(&id, TaskEvent::NotAttached(why)),
            SupervisorMessage::DataInspected(id, inspection) => self.check_data(&id, *inspection),
            SupervisorMessage::ProcessStarted(id, Ok(process)) => self.on_process_started(&id, process),
            SupervisorMessage::ProcessStarted(id, Err(e)) => {
                let why = process::format_error(e.as_ref());
                tracing::warn!("{id}: {why}");
                self.feed(&id, TaskEvent::NotStarted(why));
            }
            SupervisorMessage::ProcessExited(id) => self.on_process_exited(&id),
            SupervisorMessage::Launched(id, launched) => self.on_container_launched(&id, launched),
            SupervisorMessage::ContainerEnded(id, end) => self.on_container_ended(&id, end),
            SupervisorMessage::Probed(id, event, run) => self.feed_with_probe(&id, event, Some(run)),
            SupervisorMessage::Task(id, event) => self.feed(&id, event),
        }
    }

    /// Applies all assignments, or their changes.
    fn apply_assignments(&mut self, line: AssignmentsLine) {
        let AssignmentsLine {
            revision,
            node,
            tasks,
            removed,
        } = line;
        tracing::info!(revision, %node, tasks = tasks.len(), removed = removed.as_ref().map(Vec::len), "assignments");
        if let Some(limit) = tasks.iter().find_map(|task| task.history_limit) {
            self.engine.set_history_limit(limit);
        }

        // A complete line stops every task that it does not list. The listed ones leave `gone` below.
        let mut gone = removed.unwrap_or_else(|| self.slots.keys().cloned().collect());
        let mut wanted = BTreeMap::new();
        for task in tasks {
            // Without a command or an image the tasks belong to another orchestrator.
            if task.command.is_empty() && task.run.image.is_none() {
                gone.push(task.id);
            } else {
                wanted.insert(task.id.clone(), TaskOrder { node, task });
            }
        }
        gone.retain(|id| !wanted.contains_key(id));

        // New tasks have no reports to resend.
        let to_resend: Vec<EndpointId> = match std::mem::replace(&mut self.reconnected, false) {
            true => self.slots.keys().cloned().collect(),
            false => Vec::new(),
        };

        for id in BTreeSet::from_iter(gone) {
            self.feed(&id, TaskEvent::Unassigned);
        }
        for (id, order) in wanted {
            if !self.slots.contains_key(&id) {
                let task = Task::new(id.clone());
                self.slots.insert(id.clone(), TaskSlot::new(task));
            }
            self.feed(&id, TaskEvent::Assigned(Box::new(order)));
            self.record_data_details(&id);
        }

        self.read_leases();
        self.restart_for_new_partners();
        for id in to_resend {
            self.feed(&id, TaskEvent::Reconnected);
        }
    }

    fn on_attached(&mut self, id: &EndpointId, view: &EndpointView) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        slot.netns = PathBuf::from(&view.netns);
        slot.resolv_conf.clone_from(&view.resolv_conf);
        let v4 = view.v4.map(IpAddr::V4);
        let v6 = view.v6.map(IpAddr::V6);
        slot.addresses = v4.into_iter().chain(v6).collect();

        let same_netns = is_in_expected_netns(slot);

        let text = files::merge_resolv_conf(&view.resolv_conf, &slot.file_settings().run);
        // A container may have edited its resolv.conf, so that is not overwritten.
        if slot.container.is_none()
            && let Err(e) = self.store.save_resolv_conf(id, &text)
        {
            return self.feed(
                id,
                TaskEvent::NotAttached(AttachFailure::local(format!("its resolv.conf: {e}"))),
            );
        }
        self.feed(id, TaskEvent::Attached { same_netns });
    }

    /// Feeds an event to a task's state machine and executes its actions.
    fn feed(&mut self, id: &EndpointId, event: TaskEvent) {
        self.feed_with_probe(id, event, None);
    }

    /// Like [`Self::feed`]. `probed` is the probe that caused the event, for the container's health log.
    fn feed_with_probe(&mut self, id: &EndpointId, event: TaskEvent, probed: Option<ProbeRun>) {
        let now = self.now();
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };

        let actions = slot.task.handle(now, event);
        slot.publish_health(&self.engine, probed);
        // Cancel a wait for Docker whose result the task no longer needs, such as the pull of a replaced image.
        if let Some(container) = &slot.container
            && slot.task.is_wait_obsolete()
        {
            container.stop.send_replace(true);
        }
        for action in actions {
            self.execute(id, action);
        }
    }
}

/// Returns `false` only if the task's process should be in its endpoint's namespace, and is seen in another.
fn is_in_expected_netns(slot: &TaskSlot) -> bool {
    // A task on the host's network or on another task's is meant to be outside its endpoint's namespace.
    if let Some(order) = &slot.order
        && (order.task.run.host_network || order.task.details.joins.network.is_some())
    {
        return true;
    }
    match &slot.process {
        Some(main) => !process::is_outside_netns(main.pid(), &slot.netns),
        None => true,
    }
}
