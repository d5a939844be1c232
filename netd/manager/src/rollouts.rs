//! The leader's control loop for *rollouts* (rolling updates and rollbacks) and for moves of tasks between nodes.
//!
//! In each round it observes every *slot* (replica) of the services concerned, from the nodes' reports and from gossip.
//! [`cluster::rollout`] decides the next step from that, and this loop proposes it to the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::{Duration, Instant},
};

use cluster::{
    DECISIONS, outage,
    rollout::{ObservedTask, Rollouts, SlotNode},
    rows::Facts,
    state::Command,
    view,
};
use model::{
    ApiError, EndpointId, Intent, Name, NodeId, Outage, RowBody,
    api::{NodeHealth, TaskStatus},
    intent::{PortKey, Service},
    reasons::TaskReason,
    spec::Condition,
};
use netd_util::IgnorePoison;
use netd_watchdog::with_keepalive;
use tokio::time::sleep_until;

use crate::{Manager, dispatcher::Leader, image_gate, outages};

/// Minimum interval between rounds, to coalesce bursts of changes.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(20);
/// Retry delay after a failed proposal.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs rounds while this manager leads, until it stops.
pub(crate) async fn run(weak: Weak<Manager>) {
    let Some(manager) = weak.upgrade() else { return };
    let mut intents = manager.store.intent();
    let mut reports = manager.dispatcher.changed();
    let mut leader = manager.leader();
    let mut facts = manager.node.facts.clone();
    let mut gates = manager.image_gates.subscribe();
    drop(manager);

    let started = Instant::now();
    let mut open = OpenRollouts::default();
    let mut driver = RolloutDriver::default();
    loop {
        let timer = started + driver.due.unwrap_or_default();
        let leads = *leader.borrow() == Leader::Me;
        let any_open = !open.names.is_empty();
        tokio::select! {
            changed = intents.changed(), if leads => if changed.is_err() { return },
            changed = reports.changed(), if any_open => if changed.is_err() { return },
            changed = facts.changed(), if any_open => if changed.is_err() { return },
            changed = gates.changed(), if any_open => if changed.is_err() { return },
            changed = leader.changed() => if changed.is_err() { return },
            () = sleep_until(timer.into()), if driver.due.is_some() => {}
            // Without a rollout, nothing else would show the watchdog that this loop still runs.
            () = with_keepalive(std::future::pending()) => {}
        }

        let Some(manager) = weak.upgrade() else { return };
        driver.due = None;
        if *leader.borrow_and_update() != Leader::Me {
            // The next leader continues from the current state.
            open = OpenRollouts::default();
            driver.rollouts = Rollouts::default();
            driver.served.clear();
            manager.stuck.lock().clear();
            continue;
        }

        let intent = intents.borrow_and_update().clone();
        let current_facts = manager.node.facts();
        let now = started.elapsed();
        for finished in open.follow(&intent) {
            driver.forget(&finished);
            manager.stuck.lock().remove(&finished);
        }
        for name in &open.names {
            driver.advance(&manager, &intent, &current_facts, name, now).await;
        }

        drop(manager);
        tokio::time::sleep(MIN_ROUND_INTERVAL).await;
    }
}

/// What the loop remembers between rounds.
#[derive(Default)]
struct RolloutDriver {
    rollouts: Rollouts,
    /// The published ports that each service has served; see [`observe_slots`].
    served: BTreeMap<Name, BTreeSet<PortKey>>,
    /// The services that are listed as stuck because they wait for an image or a node.
    waiting: BTreeSet<Name>,
    /// When the next round is due even without an event, since the start of the loop.
    due: Option<Duration>,
}

impl RolloutDriver {
    fn forget(&mut self, name: &Name) {
        self.rollouts.forget(name);
        self.served.remove(name);
        self.waiting.remove(name);
    }

    fn wake_by(&mut self, time: Duration) {
        self.due = Some(self.due.map_or(time, |due| due.min(time)));
    }

    /// Proposes the next step of one service, or records why it must wait.
    async fn advance(&mut self, manager: &Manager, intent: &Intent, facts: &Facts, name: &Name, now: Duration) {
        let Some(service) = intent.services.get(name) else {
            return;
        };
        let served = self.served.entry(name.clone()).or_default();
        let slots = observe_slots(manager, manager.node.me, intent, facts, name, served);
        self.rollouts.differs_by_slot = cluster::rollout::differs_by_slot(intent, &service.spec);
        let mut step = self.rollouts.step(now, name, service, &slots);

        let obstacle = image_gate::obstacle(manager.image_gates.borrow().get(name), intent, service, &slots)
            .or_else(|| outages::policy_obstacle(intent, facts, name, service));
        if obstacle.is_some() {
            // The time of the wait does not count against a new task.
            self.rollouts.forget(name);
            step.commands
                .retain(|command| !matches!(command, Command::Advance { .. }));
        }
        if let Some(why) = obstacle.or_else(|| outages::awaited_node(intent, facts, service, &slots)) {
            manager.stuck.lock().insert(name.clone(), why);
            self.waiting.insert(name.clone());
        } else if self.waiting.remove(name) {
            manager.stuck.lock().remove(name);
        }

        if let Some(next) = step.next {
            self.wake_by(next);
        }
        for command in step.commands {
            tracing::info!(service = %name, ?command, "rolling");
            log_step(name, service, &command, &slots);
            let outcome = manager.propose(command).await;
            manager.stuck.note(name, service, outcome.as_ref().err());
            if outcome.is_err() {
                self.rollouts.forget(name);
                self.wake_by(now + RETRY_DELAY);
                break;
            }
        }
    }
}

/// Logs a step with the observations that have led to it.
fn log_step(name: &Name, service: &Service, command: &Command, slots: &[SlotNode]) {
    /// Unready slots that a step lists.
    const MAX_LISTED: usize = 16;
    let _span =
        tracing::debug_span!(target: DECISIONS, "rollout", service = %name, generation = service.generation).entered();
    let is_ready = |slot: &&SlotNode| slot.seen.as_ref().is_some_and(|task| task.ready);
    let is_new = |slot: &&SlotNode| {
        slot.seen
            .as_ref()
            .is_some_and(|task| task.generation == service.generation)
    };
    tracing::debug!(
    target: DECISIONS,
    slots = slots.len(),
    new_and_ready = slots.iter().filter(is_ready).filter(is_new).count(),
    unready = ?Vec::from_iter(slots.iter().filter(|slot| !is_ready(slot)).take(MAX_LISTED)),
    "{command:?}"
    );
}

/// Services with a rollout or move in progress.
#[derive(Default)]
struct OpenRollouts {
    intent: Arc<Intent>,
    names: BTreeSet<Name>,
}

impl OpenRollouts {
    /// Updates the set incrementally. Returns the services that have finished.
    fn follow(&mut self, intent: &Arc<Intent>) -> Vec<Name> {
        let before = std::mem::replace(&mut self.intent, intent.clone());
        let services = before.services.diff(&intent.services).map(|(name, _, _)| name);
        let moves = before.leaving.diff(&intent.leaving).map(|(name, _, _)| name);

        let mut closed = Vec::new();
        for name in services.chain(moves) {
            let service = intent.services.get(name);
            if service.is_some_and(|s| Rollouts::needs_step(s, intent.leaving.contains_key(name))) {
                self.names.insert(name.clone());
            } else if self.names.remove(name) {
                closed.push(name.clone());
            }
        }
        closed
    }
}

/// Services whose next step could not be committed, with the reason.
#[derive(Default)]
pub(crate) struct StuckServices(Mutex<BTreeMap<Name, String>>);

impl StuckServices {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Name, String>> {
        self.0.lock().ignore_poison()
    }

    /// Records the result of a step.
    fn note(&self, name: &Name, service: &Service, failed: Option<&ApiError>) {
        let Some(e) = failed else {
            self.lock().remove(name);
            return;
        };

        let moving = service.rollout.as_ref().filter(|r| r.is_moving());
        let what = match moving.map(|r| r.is_rollback()) {
            Some(false) => "the update",
            Some(true) => "the rollback",
            None => "a move of its tasks",
        };
        let why = format!("{what} is held up: {}", model::hint::inline(&e.message, &e.hint));
        tracing::warn!(service = %name, "{why}");
        self.lock().insert(name.clone(), why);
    }
}

impl Manager {
    /// Services whose rollout or move is stalled, with the reason.
    pub fn stuck(&self) -> BTreeMap<Name, String> {
        self.stuck.lock().clone()
    }
}

/// Observes each of a service's slots on each node. `served` holds the published ports that its tasks have served since
/// the rollout or move began. A new task must serve those to be ready; other ports do not block it.
fn observe_slots(
    manager: &Manager,
    me: NodeId,
    intent: &Intent,
    facts: &Facts,
    name: &Name,
    served: &mut BTreeSet<PortKey>,
) -> Vec<SlotNode> {
    let mut out = Vec::new();
    let maps = [(false, &intent.placements), (true, &intent.leaving)];
    let nodes = maps
        .iter()
        .flat_map(|(_, map)| map.get(name).into_iter().flat_map(|on| on.keys()));
    let ports_by_node: BTreeMap<NodeId, BTreeMap<u32, Option<BTreeSet<PortKey>>>> = nodes
        .map(|node| (*node, ready_slots(intent, facts, *node, name)))
        .collect();
    served.extend(
        ports_by_node
            .values()
            .flat_map(|slots| slots.values().flatten().flatten().cloned()),
    );

    let reports = manager.dispatcher.snapshot();
    for (leaving, map) in maps {
        for (node, slots) in map.get(name).into_iter().flatten() {
            let health = facts.health.get(node);
            let answers = *node == me || (health == Some(&NodeHealth::Ready) && !view::is_stuck(facts, *node));
            let lacks_runner = intent
                .services
                .get(name)
                .is_some_and(|service| outage::affecting(facts, *node, &service.spec) == Some(Outage::NoRunner));
            let alive = answers && !lacks_runner;

            let statuses = reports.get(node).map(|r| &r.report.tasks);
            out.extend(slots.iter().map(|slot| {
                let status = statuses.and_then(|t| t.get(&EndpointId::task(name, slot)));
                let ports = ports_by_node.get(node).and_then(|slots| slots.get(&slot)?.as_ref());
                let ready = ports.is_some_and(|ports| served.is_subset(ports));
                SlotNode {
                    slot,
                    node: *node,
                    leaving,
                    alive,
                    seen: status.map(|status| observe_task(intent.services.get(name), status, ready, ports.is_some())),
                }
            }));
        }
    }
    out
}

/// `fit` says that all of the task's endpoints are ready, and `ready` that it also serves the required ports.
fn observe_task(service: Option<&Service>, status: &TaskStatus, ready: bool, fit: bool) -> ObservedTask {
    let once = service.is_some_and(|s| s.spec.restart.condition == Condition::None);
    ObservedTask {
        state: status.state,
        generation: status.generation,
        ready,
        fit,
        restarts: status.restarts,
        process: status.pid,
        declined: status.is_declined(),
        check_undecided: status.has_reason(TaskReason::CheckUndecided),
        over: status.exhausted || once,
        message: status.message.chars().take(300).collect(),
    }
}

/// Maps a service's slots on `node` to the published ports that they serve. `None` means that some endpoint of the slot
/// is not ready.
fn ready_slots(intent: &Intent, facts: &Facts, node: NodeId, name: &Name) -> BTreeMap<u32, Option<BTreeSet<PortKey>>> {
    let mut out = BTreeMap::new();
    for row in facts.rows.get(&node).into_iter().flat_map(|rows| rows.values()) {
        if let RowBody::Endpoint(endpoint) = &row.body
            && endpoint.service.as_ref() == Some(name)
            && let Some(slot) = endpoint.slot
        {
            let ports = view::served_ports(intent, endpoint);
            if ports.is_some() {
                // All endpoints of a slot are in one namespace, so the ports of the first stand for all.
                out.entry(slot).or_insert(ports);
            } else {
                out.insert(slot, None);
            }
        }
    }
    out
}
