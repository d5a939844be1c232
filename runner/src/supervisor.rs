//! Executes the actions of the tasks' state machines, and feeds the results back as events.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::Context as _;
use kernel::netns::{Netns, NetnsId, Process};
use model::{
    EndpointId, NodeId,
    api::{Assignments, EndpointView, TaskState, TaskStatus},
    spec::Health,
};
use netd_client::Client;
use nix::sys::signal::Signal;
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    files::Own,
    health::{CheckedTask, Checker},
    logs::Logs,
    messages::{SupervisorMessage, send, watch, watch_process},
    netd::{Netd, Turn},
    process::{self, ProcessMarks},
    record::{RecordStore, TaskRecord},
    report::Reports,
    task::{Leftover, Task, TaskAction, TaskEvent, TaskOrder},
};

/// Capacity of the message queue. Senders wait when it is full.
const QUEUE: usize = 1024;

/// Poll interval for a task's leftover processes. The kernel signals the exit of a process, but not of a group.
const LOOK: Duration = Duration::from_millis(50);

/// Interval of log rotation, log sweeping and `/etc/hosts` updates.
const TEND: Duration = Duration::from_secs(30);

/// Timeout for the final reports after stopping the tasks.
const FLUSH: Duration = Duration::from_secs(2);

/// A task's state machine and its resources.
struct TaskSlot {
    task: Task,
    turn: Turn,
    netns: PathBuf,
    /// The identity of `netns` when a process was started there, to find leftovers.
    netns_id: Option<NetnsId>,
    resolv_conf: String,
    order: Option<TaskOrder>,
    restarts: u32,
    recent: u32,
    addresses: Vec<IpAddr>,
    health: Option<bool>,
    done: Option<TaskStatus>,
    /// The last reported state, its restart count, and when it began.
    since: (TaskState, u32, u64),
    process: Option<Process>,
    session: Option<u32>,
    drain: Option<JoinHandle<()>>,
    probe: Option<JoinHandle<()>>,
    sweep: Option<JoinHandle<()>>,
}

impl TaskSlot {
    fn new(task: Task) -> Self {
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
            session: None,
            drain: None,
            probe: None,
            sweep: None,
        }
    }

    /// When it came into a state, seconds since 1970.
    fn since(&mut self, state: TaskState, restarts: u32) -> u64 {
        if (self.since.0, self.since.1) != (state, restarts) {
            self.since = (state, restarts, unix_s());
        }
        self.since.2
    }
}

fn unix_s() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

impl TaskSlot {
    fn own(&self) -> Own {
        Own {
            hostname: self.order.as_ref().and_then(|o| o.task.hostname.clone()),
            addresses: self.addresses.clone(),
        }
    }
}

/// Runs the tasks of a node.
pub(crate) struct Supervisor {
    netd: Netd,
    client: Client,
    store: RecordStore,
    logs: Logs,
    boot: String,
    slots: BTreeMap<EndpointId, TaskSlot>,
    reports: Reports,
    checker: Checker,
    sender: mpsc::Sender<SupervisorMessage>,
    inbox: mpsc::Receiver<SupervisorMessage>,
    started: Instant,
    /// netd was unreachable, so resend all reports when it returns.
    away: bool,
}

impl Supervisor {
    /// Creates a supervisor and adopts the tasks of the previous run.
    pub(crate) fn new(client: Client, store: RecordStore, logs: Logs) -> anyhow::Result<Self> {
        let (sender, inbox) = mpsc::channel(QUEUE);
        let boot = kernel::netns::boot_id().context("cannot read the machine's boot id from /proc")?;
        let mut supervisor = Supervisor {
            netd: Netd::new(client.clone()),
            client,
            store,
            logs,
            boot,
            slots: BTreeMap::new(),
            reports: Reports::default(),
            checker: Checker::default(),
            sender,
            inbox,
            started: Instant::now(),
            away: true,
        };
        for record in supervisor.store.load()? {
            supervisor.adopt(record);
        }
        Ok(supervisor)
    }

    /// Runs for ever.
    pub(crate) async fn run(&mut self) {
        tokio::spawn(watch(self.client.clone(), self.sender.clone()));
        tokio::spawn(self.reports.clone().run(self.client.clone()));
        let mut tend = tokio::time::interval(TEND);
        loop {
            tokio::select! {
                _ = tend.tick() => {
                    self.tend_logs();
                    self.tend_files();
                }
                () = self.step() => {}
            }
        }
    }

    /// Drains and stops every task; returns when no process of them is left.
    pub(crate) async fn stop_tasks(&mut self) {
        let ids: Vec<EndpointId> = self.slots.keys().cloned().collect();
        for id in ids {
            self.feed(&id, TaskEvent::Unwanted);
        }
        while !self.slots.values().all(|s| s.task.is_stopped()) {
            let Some(message) = self.next().await else {
                self.tick();
                continue;
            };
            // Ignore new assignments during shutdown.
            if !matches!(message, SupervisorMessage::Assignments(_)) {
                self.take(message);
            }
        }
        let _ = timeout(FLUSH, self.reports.flushed()).await;
    }

    async fn step(&mut self) {
        match self.next().await {
            Some(message) => self.take(message),
            None => self.tick(),
        }
    }

    /// Returns the next message, or `None` when a timer fires. Cancel-safe.
    async fn next(&mut self) -> Option<SupervisorMessage> {
        let timer = self
            .slots
            .values()
            .filter_map(|s| s.task.next_timer())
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

    fn tick(&mut self) {
        let now = self.now();
        let due: Vec<EndpointId> = self
            .slots
            .values()
            .filter(|s| s.task.next_timer().is_some_and(|at| at <= now))
            .map(|s| s.task.id().clone())
            .collect();
        for id in due {
            self.feed(&id, TaskEvent::Tick);
        }
    }

    fn tend_logs(&self) {
        let logs = self.logs.clone();
        let living: BTreeSet<EndpointId> = self.slots.keys().cloned().collect();
        tokio::task::spawn_blocking(move || logs.tend(&living));
    }

    /// Updates the tasks' copies of host files.
    fn tend_files(&self) {
        let running = self.slots.iter().filter(|(_, s)| s.process.is_some());
        let all: Vec<_> = running.map(|(id, s)| (self.store.files(id), s.own())).collect();
        tokio::task::spawn_blocking(move || all.iter().for_each(|(files, own)| files.follow(own)));
    }

    fn take(&mut self, message: SupervisorMessage) {
        match message {
            SupervisorMessage::Assignments(a) => self.assigned(*a),
            SupervisorMessage::Away(why) => {
                self.away = true;
                tracing::warn!("the tasks keep running without netd: {why}");
            }
            SupervisorMessage::Attached(id, Ok(view)) => self.attached(&id, &view),
            SupervisorMessage::Attached(id, Err(why)) => self.feed(&id, TaskEvent::NotAttached(why)),
            SupervisorMessage::Started(id, Ok(process)) => self.process_started(&id, process),
            SupervisorMessage::Started(id, Err(e)) => {
                let why = process::why(&e);
                tracing::warn!("{id}: {why}");
                self.feed(&id, TaskEvent::NotStarted(why));
            }
            SupervisorMessage::Ended(id) => self.ended(&id),
            SupervisorMessage::Task(id, event) => self.feed(&id, event),
        }
    }

    /// Applies the full set of assignments.
    fn assigned(&mut self, a: Assignments) {
        tracing::info!(revision = a.revision, node = %a.node, tasks = a.tasks.len(), "assignments");
        let node: NodeId = a.node;
        let wanted: BTreeMap<EndpointId, TaskOrder> = a
            .tasks
            .into_iter()
            // Without a command the tasks belong to another orchestrator.
            .filter(|t| !t.command.is_empty())
            .map(|task| (task.id.clone(), TaskOrder { node, task }))
            .collect();
        let gone: Vec<EndpointId> = self
            .slots
            .keys()
            .filter(|id| !wanted.contains_key(*id))
            .cloned()
            .collect();
        // New tasks have no reports to resend.
        let told: Vec<EndpointId> = match std::mem::replace(&mut self.away, false) {
            true => self.slots.keys().cloned().collect(),
            false => Vec::new(),
        };
        for id in gone {
            self.feed(&id, TaskEvent::Unwanted);
        }
        for (id, order) in wanted {
            if !self.slots.contains_key(&id) {
                let task = Task::new(id.clone());
                self.slots.insert(id.clone(), TaskSlot::new(task));
            }
            self.feed(&id, TaskEvent::Wanted(Box::new(order)));
        }
        for id in told {
            self.feed(&id, TaskEvent::Reconnected);
        }
    }

    fn attached(&mut self, id: &EndpointId, view: &EndpointView) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        slot.netns = PathBuf::from(&view.netns);
        slot.resolv_conf.clone_from(&view.resolv_conf);
        let (v4, v6) = (view.v4.map(IpAddr::V4), view.v6.map(IpAddr::V6));
        slot.addresses = v4.into_iter().chain(v6).collect();
        let elsewhere = |p: &Process| process::lives_elsewhere(p.pid(), &slot.netns);
        let same = !slot.process.as_ref().is_some_and(elsewhere);
        if let Err(e) = self.store.save_resolv_conf(id, &view.resolv_conf) {
            return self.feed(id, TaskEvent::NotAttached(format!("its resolv.conf: {e}")));
        }
        self.feed(id, TaskEvent::Attached { same });
    }

    fn process_started(&mut self, id: &EndpointId, process: Process) {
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
        tracing::info!(pid, "{id}: started");
        self.feed(id, TaskEvent::Started { pid });
    }

    /// Handles the exit of a task's main process. Its group may live on.
    fn ended(&mut self, id: &EndpointId) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        let end = process::ending(slot.process.take().and_then(|mut p| p.reap()));
        tracing::info!("{id}: {}", end.how);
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

    fn marks(&self, process: &Process) -> ProcessMarks {
        ProcessMarks {
            pid: process.pid(),
            start: process.start(),
            boot: self.boot.clone(),
        }
    }

    /// Adopts a task from the previous run.
    fn adopt(&mut self, record: TaskRecord) {
        let id = record.order.task.id.clone();
        let found = process::find(record.process.as_ref(), &record.netns, &id);
        let pid = found.as_ref().map(Process::pid);
        let netns_id = Netns::open(&record.netns).ok().map(|n| n.id());
        let found_so = Leftover {
            order: record.order.clone(),
            pid,
            restarts: record.restarts,
            recent: record.recent,
            attached: netns_id.is_some(),
            health: record.health,
            done: record.done.clone().filter(|_| pid.is_none()),
        };
        let mut slot = TaskSlot::new(Task::found(self.now(), found_so));
        slot.netns_id = netns_id;
        slot.netns.clone_from(&record.netns);
        slot.resolv_conf.clone_from(&record.resolv_conf);
        slot.restarts = record.restarts;
        slot.recent = record.recent;
        slot.addresses.clone_from(&record.addresses);
        slot.health = record.health;
        slot.done.clone_from(&record.done);
        if record.since > 0 {
            slot.since = (TaskState::Running, record.restarts, record.since);
        }
        slot.order = Some(record.order);
        slot.session = pid.or(record.process.as_ref().map(|m| m.pid));
        match &found {
            Some(p) => {
                tracing::info!(pid = p.pid(), "{id}: found running");
                self.logs.begin(&id);
                watch_process(id.clone(), p, self.sender.clone());
            }
            None => {
                tracing::info!("{id}: ended while netd-run was not running");
                // Leftover processes would interfere with the restart.
                if let Some(netns) = slot.netns_id {
                    process::kill_all(&process::members(netns, &id, slot.session));
                }
            }
        }
        let marks = found.as_ref().map(|p| self.marks(p));
        slot.process = found;
        self.slots.insert(id.clone(), slot);
        if marks.is_some() && record.process.is_none() {
            self.save(&id, marks);
        }
    }

    fn save(&self, id: &EndpointId, process: Option<ProcessMarks>) {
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
            restarts: slot.restarts,
            recent: slot.recent,
            addresses: slot.addresses.clone(),
            health: slot.health,
            since: match slot.since {
                (TaskState::Running, _, at) => at,
                _ => 0,
            },
            done: slot.done.clone(),
        };
        if let Err(e) = self.store.save(&record) {
            tracing::error!("{id}: cannot be recorded, a restart of netd-run may lose it: {e}");
        }
    }

    /// Feeds an event to a task's state machine and executes its actions.
    fn feed(&mut self, id: &EndpointId, event: TaskEvent) {
        let now = self.now();
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        for action in slot.task.handle(now, event) {
            self.act(id, action);
        }
    }

    fn act(&mut self, id: &EndpointId, action: TaskAction) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        let sender = self.sender.clone();
        let netd = self.netd.clone();
        let (id, turn) = (id.clone(), slot.turn.clone());
        match action {
            TaskAction::Attach(body) => {
                tokio::spawn(async move {
                    let answer = netd.attach(turn, &id, &body).await;
                    let answer = answer.map(Box::new).map_err(|e| e.message);
                    send(&sender, SupervisorMessage::Attached(id, answer)).await;
                });
            }
            TaskAction::Start { order, restarts } => self.start(id, *order, restarts),
            TaskAction::Drain { timeout_ms } => {
                slot.drain = Some(tokio::spawn(async move {
                    netd.drain(turn, &id, timeout_ms).await;
                    send(&sender, SupervisorMessage::Task(id, TaskEvent::Drained)).await;
                }));
            }
            TaskAction::Terminate => {
                if let Some(Err(e)) = slot.process.as_ref().map(|p| p.signal(Signal::SIGTERM)) {
                    tracing::warn!("{id}: {}", process::why(&e));
                }
            }
            TaskAction::Kill => {
                if let Some(Err(e)) = slot.process.as_ref().map(|p| p.signal(Signal::SIGKILL)) {
                    tracing::warn!("{id}: {}", process::why(&e));
                }
                if let Some(netns) = slot.netns_id {
                    process::kill_all(&process::members(netns, &id, slot.session));
                }
            }
            TaskAction::Detach => {
                if let Some(drain) = slot.drain.take() {
                    drain.abort();
                }
                tokio::spawn(async move {
                    let event = match netd.detach(turn, &id).await {
                        Ok(()) => TaskEvent::Detached,
                        Err(e) => {
                            tracing::warn!("{id}: not detached: {e}");
                            TaskEvent::NotDetached(e.message)
                        }
                    };
                    send(&sender, SupervisorMessage::Task(id, event)).await;
                });
            }
            TaskAction::Report(mut status) => {
                status.log = Some(self.logs.path(&id).display().to_string());
                if status.at == 0 {
                    status.at = slot.since(status.state, status.restarts);
                }
                let changed = slot.health != status.health;
                slot.health = status.health;
                self.reports.push(id.clone(), status);
                let process = self.slots.get(&id).and_then(|s| s.process.as_ref());
                if changed && let Some(marks) = process.map(|p| self.marks(p)) {
                    self.save(&id, Some(marks));
                }
            }
            TaskAction::Probe { number, health } => self.probe(id, number, *health),
            TaskAction::Remember { recent, done } => {
                slot.recent = recent;
                slot.done = done.map(|done| TaskStatus {
                    at: slot.since(done.state, done.restarts),
                    ..done
                });
                self.save(&id, None);
            }
            TaskAction::Forget => {
                self.store.forget(&id);
                self.logs.end(&id);
                self.slots.remove(&id);
            }
        }
    }

    fn probe(&mut self, id: EndpointId, number: u32, health: Health) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        let at = CheckedTask {
            netns: slot.netns.clone(),
            addresses: slot.addresses.clone(),
            leader: slot.process.as_ref().map(|p| (p.pid(), p.start())),
            order: slot.order.clone(),
            output: self.store.health_output(&id),
        };
        let (checker, sender) = (self.checker.clone(), self.sender.clone());
        slot.probe = Some(tokio::spawn(async move {
            let answer = checker.ask(&health, at).await;
            send(
                &sender,
                SupervisorMessage::Task(id, TaskEvent::Probed { number, answer }),
            )
            .await;
        }));
    }

    fn start(&mut self, id: EndpointId, order: TaskOrder, restarts: u32) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        if let Some(sweep) = slot.sweep.take() {
            sweep.abort();
        }
        slot.order = Some(order.clone());
        slot.restarts = restarts;
        slot.done = None;
        slot.netns_id = Netns::open(&slot.netns).ok().map(|n| n.id());
        slot.session = None;
        let (netns, text, own) = (slot.netns.clone(), slot.resolv_conf.clone(), slot.own());
        let (store, logs, sender) = (self.store.clone(), self.logs.clone(), self.sender.clone());
        // Save first, so that after a crash the next run searches the namespace for the process.
        self.save(&id, None);
        tokio::spawn(async move {
            let (name, log) = (id.clone(), logs.path(&id));
            let started = tokio::task::spawn_blocking(move || {
                logs.begin_for(&name, &order.task.identity);
                logs.trim(&name);
                let files = store.files(&name).write(&text, &own)?;
                process::start(&order, &netns, &files, &log)
            });
            let answer = match started.await {
                Ok(answer) => SupervisorMessage::Started(id, answer),
                // The blocking pool only shuts down at exit.
                Err(e) => SupervisorMessage::Task(id, TaskEvent::NotStarted(e.to_string())),
            };
            send(&sender, answer).await;
        });
    }
}

async fn members(netns: NetnsId, id: &EndpointId, session: Option<u32>) -> Vec<process::Member> {
    let id = id.clone();
    tokio::task::spawn_blocking(move || process::members(netns, &id, session))
        .await
        .unwrap_or_default()
}
