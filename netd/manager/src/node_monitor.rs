//! The leader's node monitor: updates the task board, and moves the slots of nodes that stay dead beyond their grace
//! period.

use std::{
    collections::BTreeSet,
    sync::Weak,
    time::{Duration, Instant},
};

use cluster::{
    DECISIONS,
    fences::FenceTimers,
    node_monitor::{DaemonView, ExhaustedSlots, HealthView, MonitorAction, NodeMonitor, OutageTimers},
    rows::Facts,
    state::{Applied, Command, NewNode},
    view,
};
use model::{ApiError, Code, Intent, NodeId, intent::Machine};
use netd_util::IgnorePoison;

use crate::{
    Manager, cluster_tasks::ClusterTasks, dispatcher::Leader, jobs, placement_log, raft_transport, removed_networks,
    stranded::stranded, survivors,
};

/// Interval between checks for dead nodes.
const OVERSEE: Duration = Duration::from_millis(500);
/// Minimum interval between rounds, to coalesce bursts of changes.
const ROUNDS_APART: Duration = Duration::from_millis(20);

pub(crate) async fn run(m: Weak<Manager>) {
    let Some((mut intents, mut reports, mut leader)) = m
        .upgrade()
        .map(|m| (m.store.intent(), m.dispatcher.changed(), m.leader()))
    else {
        return;
    };
    let (mut monitor, started) = (NodeMonitor::default(), Instant::now());
    let (mut checked_revision, mut any_can_end) = (None, false);
    let mut fences = FenceTimers::default();
    let mut outages = OutageTimers::default();
    let mut explained = intents.borrow().clone();
    let mut tick = tokio::time::interval(OVERSEE);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let leads = *leader.borrow() == Leader::Me;
        let mut ticked = false;
        tokio::select! {
            r = intents.changed(), if leads => if r.is_err() { return },
            r = reports.changed(), if leads => if r.is_err() { return },
            r = leader.changed() => if r.is_err() { return },
            _ = tick.tick() => ticked = true,
        }
        let Some(m) = m.upgrade() else {
            return;
        };
        if *leader.borrow_and_update() != Leader::Me {
            // The next leader starts afresh from the nodes' reports.
            monitor = NodeMonitor::default();
            fences = FenceTimers::default();
            outages = OutageTimers::default();
            explained = m.node.intent();
            m.failed_steps.problems().clear();
            m.with_board(|b| *b = ClusterTasks::default());
            continue;
        }
        let (intent, facts, now) = (m.node.intent(), m.node.facts(), Instant::now());
        let (mut idle, mut reported) = (BTreeSet::new(), BTreeSet::new());
        m.dispatcher.each(|node, report| {
            if report.idle {
                idle.insert(node);
            }
            // A stream begins with an empty report.
            if report.applied > 0 {
                reported.insert(node);
            }
        });
        m.with_board(|board| {
            board.idle(idle.clone());
            // A reader may have moved the board past `intent`.
            board.place(&m.node.intent(), now);
            m.dispatcher.each(|node, report| board.ended(node, &report.past));
            board.evict();
        });
        let streamless = streamless(&m, &intent);
        if ticked {
            m.node.streamless.send_replace(streamless.clone());
        }
        let view = HealthView {
            leader: m.node.me,
            health: &facts.health,
            verdicts: &facts.verdicts,
            reported: &reported,
            idle: &idle,
        };
        let now = now - started;
        let failed = &m.failed_steps;
        if checked_revision != Some(intent.revision) {
            (checked_revision, any_can_end) = (Some(intent.revision), jobs::any_can_end(&intent));
        }
        // This comes first, or the completed slots of a dead node would be placed again.
        if any_can_end {
            failed.note("record the end of tasks", jobs::record_ends(&m, &intent).await);
        }
        // This comes before slots move, so that they go to no node without its daemons.
        let daemons = DaemonView {
            outages: &m.outages(&intent, &facts),
            streamless: &streamless,
        };
        // The log's own intent is never older than one that a node has got. It is read after the streams.
        let newest = intents.borrow().clone();
        let changes = outages.handle_round(now, &newest, daemons);
        failed.note("record that a node lacks a daemon", m.propose_some(changes).await);
        failed.note(
            "mark a node as up or down",
            mark_nodes(&m, &intent, monitor.handle_health(now, &intent, view)).await,
        );
        let expired = fences
            .expired(now, &intent)
            .into_iter()
            .map(Command::LiftFence)
            .collect();
        failed.note(
            "let the successor of a cut-off task start",
            m.propose_some(expired).await,
        );
        failed.note(
            "end the wait after a restore",
            survivors::end_wait(&m, &intent, now).await,
        );
        failed.note("record a node's machine details", machines(&m, &intent).await);
        failed.note(
            "record a node's Docker engine",
            crate::engines::record(&m, &intent).await,
        );
        failed.note("record a node's new hostname", names(&m, &intent, &facts).await);
        failed.note(
            "delete a removed network",
            removed_networks::delete_unused(&m, &intent, &facts).await,
        );
        failed.note(crate::encryption::STEP, crate::encryption::advance(&m, &intent).await);
        failed.note(
            "move tasks that cannot run on their node",
            move_exhausted(&m, &intent, &facts, &mut monitor, &outages, now).await,
        );
        placement_log::explain(&explained, &intent);
        explained = intent.clone();
        drop(m);
        if !ticked {
            // A round reads every report.
            tokio::time::sleep(netd_rpc::report_interval(&intent).clamp(ROUNDS_APART, OVERSEE)).await;
        }
    }
}

fn streamless(m: &Manager, intent: &Intent) -> BTreeSet<NodeId> {
    let reports = m.dispatcher.snapshot();
    let nodes = intent.nodes.keys().copied();
    nodes
        .filter(|id| reports.get(id).is_none_or(|report| !report.connected))
        .collect()
}

/// Moves slots that cannot start, or have used up their restarts, to other nodes, where possible.
async fn move_exhausted(
    m: &Manager,
    intent: &Intent,
    facts: &Facts,
    monitor: &mut NodeMonitor,
    outages: &OutageTimers,
    now: Duration,
) -> Result<(), ApiError> {
    let reported = m.dispatcher.tasks(|_, t| t.exhausted);
    let mut all = m.with_board(|b| b.used_up(&reported));
    let mut stranded = stranded(m, intent, facts, outages, now);
    for (name, node, slot) in monitor.evacuated(intent) {
        stranded
            .entry((name, node))
            .or_default()
            .insert(slot, "the node is isolated".to_owned());
    }
    for (key, more) in &stranded {
        let slots = all.entry(key.clone()).or_default();
        *slots = slots.iter().chain(more.keys().copied()).collect();
    }
    for due in monitor.handle_exhausted(now, intent, all) {
        let ExhaustedSlots { service, node, .. } = &due;
        let cause = stranded
            .get(&(service.clone(), *node))
            .and_then(|slots| slots.values().next());
        let cause = cause.map_or("their restarts are used up", String::as_str);
        let why = match m.propose(due.command()).await {
            Ok(_) => {
                tracing::info!(%service, %node, "moved tasks off a node: {cause}");
                None
            }
            Err(e) if e.code == Code::Conflict => Some(e.message),
            Err(e) if e.code == Code::NotFound => continue,
            Err(e) => return Err(e),
        };
        let _span = tracing::debug_span!(target: DECISIONS, "placement", %service).entered();
        tracing::debug!(target: DECISIONS, %node, cause, "{}", why.as_deref().unwrap_or("the service avoids the node"));
        m.with_board(|b| b.stays(service, *node, why));
        monitor.handle_answered(now, due);
    }
    Ok(())
}

impl Manager {
    /// The failures of the monitor's last round, and that of Raft's transport thread.
    pub fn problems(&self) -> Vec<String> {
        self.failed_steps
            .problems()
            .values()
            .cloned()
            .chain(raft_transport::thread::problem())
            .collect()
    }

    pub(crate) fn with_board<T>(&self, f: impl FnOnce(&mut ClusterTasks) -> T) -> T {
        // A panic under the lock would leave the board consistent.
        netd_sync::without_reentry("the task board", || f(&mut self.board.lock().ignore_poison()))
    }
}

/// Writes changed machine details from the nodes' reports to the log.
async fn machines(m: &Manager, intent: &Intent) -> Result<(), ApiError> {
    let mut commands = Vec::new();
    m.dispatcher.each(|node, report| {
        let machine = &report.machine;
        if *machine != Machine::default() && intent.nodes.get(&node).is_some_and(|n| n.machine != *machine) {
            commands.push(Command::SetMachine {
                node,
                machine: machine.clone(),
            });
        }
    });
    m.propose_some(commands).await
}

/// Writes changed host names to the log. A confined worker keeps its name, or it could attract tasks with their secrets.
async fn names(m: &Manager, intent: &Intent, facts: &Facts) -> Result<(), ApiError> {
    for (id, node) in intent.nodes.iter().filter(|(id, _)| !intent.is_confined(**id)) {
        let Some(row) = view::node_row(facts, *id).filter(|row| row.hostname != node.hostname) else {
            continue;
        };
        let renamed = NewNode {
            hostname: row.hostname.clone(),
            role: node.role,
            key: node.key.clone(),
            rpc: node.rpc.clone(),
        };
        tracing::info!(node = %id, was = node.hostname, name = row.hostname, "a node's hostname changed");
        // `AddNode` with a known key updates that node. If the node was removed meanwhile, it creates a new one.
        if let (_, Applied::Node(made)) = m.propose(Command::AddNode(renamed)).await?
            && made != *id
        {
            m.propose(Command::RemoveNode { node: made }).await?;
        }
    }
    Ok(())
}

/// Records in the log which nodes may have tasks.
async fn mark_nodes(m: &Manager, intent: &Intent, actions: Vec<MonitorAction>) -> Result<(), ApiError> {
    let decided = Instant::now();
    for action in actions {
        match action {
            MonitorAction::LogHealth { node, health } => tracing::info!(%node, ?health, "a node's health changed"),
            MonitorAction::LogMissingRunner { node } => {
                tracing::warn!(%node, "the node gets no tasks: neither netd-run nor another runner runs there");
            }
            // The node may have returned while others were marked. The next round decides anew.
            MonitorAction::SetDown { .. } if decided.elapsed() > OVERSEE => {}
            MonitorAction::SetDown { node, down } => {
                if down {
                    jobs::record_lost(m, intent, node).await?;
                }
                m.propose(Command::SetNodeDown { node, down }).await?;
            }
        }
    }
    Ok(())
}
