//! The leader's main control loop. It moves the slots (service replicas) of nodes that stay dead beyond their grace
//! period, or that cannot run them, and copies what nodes report about themselves into the log.
//!
//! [`cluster::node_monitor`] makes the decisions. Each round feeds it the intent (the desired state), the facts from
//! gossip and the nodes' reports, and proposes the resulting commands. A step that fails shows in `netctl status`, and
//! is tried again in the next round.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use cluster::{
    DECISIONS, address_claims,
    fences::FenceTimers,
    node_monitor::{DaemonView, ExhaustedSlots, FailingStarts, HealthView, MonitorAction, NodeMonitor, OutageTimers},
    state::{Applied, Command, NewNode},
};
use model::{
    ApiError, Code, Intent, NodeId,
    problem::{Explain, Problem},
};
use netd_gossip::facts::{self, Facts};
use netd_support::sync::watch;
use netd_util::IgnorePoison;

use crate::{
    Manager,
    cluster_tasks::ClusterTasks,
    dispatcher::Leader,
    jobs, placement_log, raft_transport, removed_networks,
    stranded::{find_stranded_slots, move_failing_starts},
    survivors,
};

/// Interval between checks for dead nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between rounds, to coalesce bursts of changes.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(20);

/// Runs rounds while this manager leads, until it stops.
pub(crate) async fn run(manager: Weak<Manager>) {
    let Some((mut intents, mut reports, mut leader)) = manager
        .upgrade()
        .map(|manager| (manager.store.intent(), manager.dispatcher.changed(), manager.leader()))
    else {
        return;
    };
    let started = Instant::now();
    let mut state = MonitorState::new(intents.borrow().clone());
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    loop {
        let leads = *leader.borrow() == Leader::Me;
        let mut ticked = false;
        tokio::select! {
            changed = intents.changed(), if leads => if changed.is_err() { return },
            changed = reports.changed(), if leads => if changed.is_err() { return },
            changed = leader.changed() => if changed.is_err() { return },
            _ = tick.tick() => ticked = true,
        }

        let Some(manager) = manager.upgrade() else {
            return;
        };
        if *leader.borrow_and_update() != Leader::Me {
            // The next leader starts afresh from the nodes' reports.
            state = MonitorState::new(manager.node.intent());
            manager.failed_steps.clear();
            manager.with_board(|board| *board = ClusterTasks::default());
            continue;
        }

        let intent = manager.node.intent();
        state.run_round(&manager, &intent, &intents, started, ticked).await;
        drop(manager);

        if !ticked {
            // A round reads every report, so pause for longer in a large cluster.
            tokio::time::sleep(netd_rpc::report_interval(&intent).clamp(MIN_ROUND_INTERVAL, CHECK_INTERVAL)).await;
        }
    }
}

/// What the leader remembers between rounds.
struct MonitorState {
    monitor: NodeMonitor,
    failing_starts: FailingStarts,
    fences: FenceTimers,
    outages: OutageTimers,
    /// See [`Manager::follow_pauses`].
    returned_at: BTreeMap<NodeId, u64>,
    /// The result of [`jobs::any_can_end`] at `checked_revision`.
    any_can_end: bool,
    checked_revision: Option<u64>,
    /// The intent up to which placement decisions have been logged.
    placements_logged: Arc<Intent>,
}

impl MonitorState {
    fn new(intent: Arc<Intent>) -> MonitorState {
        MonitorState {
            monitor: NodeMonitor::default(),
            failing_starts: FailingStarts::default(),
            fences: FenceTimers::default(),
            outages: OutageTimers::default(),
            returned_at: BTreeMap::new(),
            any_can_end: false,
            checked_revision: None,
            placements_logged: intent,
        }
    }

    /// Runs every step once. `ticked` says that the timer, and not an event, has caused this round.
    ///
    /// `intent` is this node's copy, which may lag behind `log_intent`. All timers count from `started`.
    async fn run_round(
        &mut self,
        manager: &Manager,
        intent: &Arc<Intent>,
        log_intent: &watch::Receiver<Arc<Intent>>,
        started: Instant,
        ticked: bool,
    ) {
        let facts = manager.node.facts();
        let now = Instant::now();
        let ReportingNodes { idle, reported } = ReportingNodes::read(manager);
        update_task_board(manager, &idle, now);

        let streamless = disconnected_nodes(manager, intent);
        if ticked {
            manager.node.streamless.send_replace(streamless.clone());
        }

        // The steps above serve reads. All others would propose commands.
        if model::format::is_held(intent) {
            return;
        }

        let elapsed = now - started;
        // This comes first, or the completed slots of a dead node would be placed again.
        self.record_task_ends(manager, intent).await;

        // This comes before slots move, so that they go to no node without its daemons.
        let daemons = DaemonView {
            outages: &manager.outages(intent, &facts),
            streamless: &streamless,
        };
        // A node may have got a newer intent than this round's, but none newer than the log's. So read the log's,
        // and only after the state of the nodes' streams above.
        let newest = log_intent.borrow().clone();
        let changes = self.outages.handle_round(elapsed, &newest, daemons);
        manager.record_step("record that a node lacks a daemon", manager.propose_some(changes).await);

        let view = HealthView {
            leader: manager.node.me,
            health: &facts.health,
            verdicts: &facts.verdicts,
            reported: &reported,
            idle: &idle,
        };
        let actions = self.monitor.handle_health(elapsed, intent, view);
        manager.record_step(
            "mark a node as up or down",
            mark_nodes(manager, intent, &self.outages, actions).await,
        );

        // A fence delays the successor of a task whose node is cut off, until that task must have stopped.
        let expired = self
            .fences
            .expired(elapsed, intent)
            .into_iter()
            .map(Command::LiftFence)
            .collect();
        manager.record_step(
            "let the successor of a cut-off task start",
            manager.propose_some(expired).await,
        );

        let paused = manager.follow_pauses(&mut self.returned_at).await;
        manager.record_step("withhold the addresses that a stopped node trusts", paused);

        run_housekeeping(manager, intent, &facts, elapsed).await;

        let moved = move_unrunnable_slots(manager, intent, &facts, &mut self.monitor, &self.outages, elapsed).await;
        manager.record_step("move tasks that cannot run on their node", moved);
        let moved = move_failing_starts(manager, intent, &mut self.failing_starts, elapsed).await;
        manager.record_step("move tasks that keep failing", moved);

        placement_log::explain(&self.placements_logged, intent);
        self.placements_logged = intent.clone();
    }

    /// Writes the ends of tasks to the log, if any service has tasks that can end for good.
    async fn record_task_ends(&mut self, manager: &Manager, intent: &Intent) {
        if self.checked_revision != Some(intent.revision) {
            self.checked_revision = Some(intent.revision);
            self.any_can_end = jobs::any_can_end(intent);
        }
        if self.any_can_end {
            let result = jobs::record_ends(manager, intent).await;
            manager.record_step("record the end of tasks", result);
        }
    }
}

/// The nodes that have sent the leader a report.
#[derive(Default)]
struct ReportingNodes {
    /// Those that have no runner and no running task.
    idle: BTreeSet<NodeId>,
    /// Those that have sent more than the empty report with which each stream begins.
    reported: BTreeSet<NodeId>,
}

impl ReportingNodes {
    fn read(manager: &Manager) -> ReportingNodes {
        let mut nodes = ReportingNodes::default();
        manager.dispatcher.each(|node, report| {
            if report.idle {
                nodes.idle.insert(node);
            }
            if report.applied > 0 {
                nodes.reported.insert(node);
            }
        });
        nodes
    }
}

/// Brings the *task board*, the leader's in-memory list of the cluster's tasks, up to date.
fn update_task_board(manager: &Manager, idle: &BTreeSet<NodeId>, now: Instant) {
    manager.with_board(|board| {
        board.set_idle_nodes(idle.clone());
        // Read the intent anew, because a reader may have moved the board past that of this round.
        board.apply_placement(&manager.node.intent(), now);
        manager
            .dispatcher
            .each(|node, report| board.record_ends(node, &report.past));
        board.evict();
    });
}

/// Runs the steps that keep no state between rounds.
async fn run_housekeeping(manager: &Manager, intent: &Intent, facts: &Facts, now: Duration) {
    manager.record_step(
        "end the wait after a restore",
        survivors::end_wait(manager, intent, now).await,
    );
    manager.record_step(
        "record a node's machine details",
        record_machines(manager, intent).await,
    );
    manager.record_step(
        "record a node's Docker engine",
        crate::engines::record(manager, intent).await,
    );
    manager.record_step(
        "record a node's new hostname",
        record_hostnames(manager, intent, facts).await,
    );
    manager.record_step("open a new port", manager.open_new_ports(intent, facts).await);
    manager.record_step(
        "delete a removed network",
        removed_networks::delete_unused(manager, intent, facts).await,
    );
    manager.record_step(
        crate::encryption::STEP,
        crate::encryption::advance(manager, intent).await,
    );
}

fn disconnected_nodes(manager: &Manager, intent: &Intent) -> BTreeSet<NodeId> {
    let reports = manager.dispatcher.snapshot();
    let nodes = intent.nodes.keys().copied();
    nodes
        .filter(|id| reports.get(id).is_none_or(|report| !report.connected))
        .collect()
}

/// Moves slots that cannot start, or have used up their restarts, to other nodes, where possible.
async fn move_unrunnable_slots(
    manager: &Manager,
    intent: &Intent,
    facts: &Facts,
    monitor: &mut NodeMonitor,
    outages: &OutageTimers,
    now: Duration,
) -> Result<(), ApiError> {
    let reported = manager.dispatcher.tasks(|_, task| task.exhausted);
    let mut exhausted = manager.with_board(|board| board.exhausted_slots(&reported));

    // Stranded slots cannot start on their node. They move like exhausted ones, but each has a cause for the log.
    let mut stranded = find_stranded_slots(manager, intent, facts, outages, now);
    for (name, node, slot) in monitor.evacuated(intent) {
        stranded
            .entry((name, node))
            .or_default()
            .insert(slot, "the node is isolated".to_owned());
    }
    for (key, more) in &stranded {
        let slots = exhausted.entry(key.clone()).or_default();
        *slots = slots.iter().chain(more.keys().copied()).collect();
    }

    for due in monitor.handle_exhausted(now, intent, exhausted) {
        let ExhaustedSlots { service, node, .. } = &due;
        let cause = stranded
            .get(&(service.clone(), *node))
            .and_then(|slots| slots.values().next());
        let cause = cause.map_or("their restarts are used up", String::as_str);
        let refusal = match manager.propose(due.command()).await {
            Ok(_) => {
                tracing::info!(%service, %node, "moved tasks off a node: {cause}");
                None
            }
            // The state machine refuses the move. The task board shows why.
            Err(e) if e.code == Code::Conflict => Some(e.message),
            // The service or the node has been removed meanwhile.
            Err(e) if e.code == Code::NotFound => continue,
            Err(e) => return Err(e),
        };

        let _span = tracing::debug_span!(target: DECISIONS, "placement", %service).entered();
        tracing::debug!(target: DECISIONS, %node, cause, "{}", refusal.as_deref().unwrap_or("the service avoids the node"));
        manager.with_board(|board| board.set_stuck_reason(service, *node, refusal));
        monitor.handle_answered(now, due);
    }
    Ok(())
}

impl Manager {
    /// Records the result of a step of the monitor. `step`, such as "advance encryption", completes the words "the
    /// leader cannot ...".
    fn record_step(&self, step: &str, result: Result<(), ApiError>) {
        let problem = result
            .err()
            .map(|e| e.explain().context(format_args!("the leader cannot {step}")));
        self.failed_steps.set_for(step, problem);
    }

    /// Returns the faults that this manager has met at its start.
    pub fn startup_problems(&self) -> Vec<Problem> {
        let problems = [self.store.repaired_damage(), raft_transport::thread::problem()];
        problems.into_iter().flatten().collect()
    }

    pub(crate) fn with_board<T>(&self, f: impl FnOnce(&mut ClusterTasks) -> T) -> T {
        // A panic under the lock would leave the board consistent.
        netd_support::sync::without_reentry("the task board", || f(&mut self.board.lock().ignore_poison()))
    }
}

/// Writes changed machine details from the nodes' reports to the log.
async fn record_machines(manager: &Manager, intent: &Intent) -> Result<(), ApiError> {
    let mut commands = Vec::new();
    for (node, received) in manager.dispatcher.snapshot() {
        let source = received.from.map(|from| from.ip());
        commands.extend(address_claims::record_machine(
            intent,
            node,
            &received.report.machine,
            source,
        ));
    }
    manager.propose_some(commands).await
}

/// Writes changed host names to the log. A confined worker keeps its name, or it could attract tasks with their
/// secrets.
async fn record_hostnames(manager: &Manager, intent: &Intent, facts: &Facts) -> Result<(), ApiError> {
    for (id, node) in intent.nodes.iter().filter(|(id, _)| !intent.is_confined(**id)) {
        let Some(row) = facts::node_row(facts, *id).filter(|row| row.hostname != node.hostname) else {
            continue;
        };
        let renamed = NewNode {
            hostname: row.hostname.clone(),
            role: node.role,
            key: node.key.clone(),
            rpc: node.rpc.clone(),
        };
        tracing::info!(node = %id, was = node.hostname, name = row.hostname, "a node's hostname changed");

        // `AddNode` with a known key updates that node. If the node was removed meanwhile, the command creates a
        // new one, which must be removed again.
        if let (_, Applied::Node(added)) = manager.propose(Command::AddNode(renamed)).await?
            && added != *id
        {
            manager.propose(Command::RemoveNode { node: added }).await?;
        }
    }
    Ok(())
}

/// Records in the log which nodes may have tasks.
async fn mark_nodes(
    manager: &Manager,
    intent: &Intent,
    outages: &OutageTimers,
    actions: Vec<MonitorAction>,
) -> Result<(), ApiError> {
    let decided = Instant::now();
    for action in actions {
        match action {
            MonitorAction::LogHealth { node, health } => tracing::info!(%node, ?health, "a node's health changed"),
            MonitorAction::LogMissingRunner { node } => {
                tracing::warn!(%node, "the node gets no tasks: neither netd-run nor another runner runs there");
            }
            // The node may have returned while others were marked. The next round decides anew.
            MonitorAction::SetDown { .. } if decided.elapsed() > CHECK_INTERVAL => {}
            MonitorAction::SetDown { node, down } => {
                if down {
                    jobs::record_lost(manager, intent, node, outages).await?;
                }
                manager.propose(Command::SetNodeDown { node, down }).await?;
            }
        }
    }
    Ok(())
}
