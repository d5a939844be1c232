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
    DECISIONS, moves,
    rollout::{MoveBatches, ObservedTask, Rollouts, SlotNode},
    state::Command,
    view, volumes,
};
use model::{
    ApiError, EndpointId, Intent, Map, Name, NodeId, Outage, RowBody,
    api::{NodeHealth, TaskStatus},
    intent::{Placed, PortKey, Service, SlotSet},
    problem::{Explain, Problem},
    reasons::TaskReason,
    spec::Condition,
};
use netd_gossip::{facts::Facts, outage};
use netd_liveness::watchdog::with_keepalive;
use netd_util::IgnorePoison;
use tokio::time::sleep_until;

use crate::{Manager, dispatcher::Leader, image_gate, outages};

/// Minimum interval between rounds, to coalesce bursts of changes.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(20);
/// Retry delay after a failed proposal.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The most characters of a task's message that an observation keeps.
const MAX_MESSAGE_CHARS: usize = 300;

/// The published ports that each slot on one node serves. A slot has `None` if one of its endpoints is not ready.
type PortsBySlot = BTreeMap<u32, Option<BTreeSet<PortKey>>>;

/// One slot on one node, made from one version of its service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlotRun {
    pub slot: u32,
    pub node: NodeId,
    pub generation: u64,
}

pub type InventoriedRuns = Map<Name, BTreeSet<SlotRun>>;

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
    // A lone manager leads before this loop starts, so no event would tell it of the rollouts in its log.
    driver.wake_by(Duration::ZERO);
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
            driver.moves = MoveBatches::default();
            driver.served.clear();
            manager.stuck.lock().clear();
            continue;
        }

        let intent = intents.borrow_and_update().clone();
        if model::format::is_held(&intent) {
            continue;
        }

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
    moves: MoveBatches,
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
        self.moves.forget(name);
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
        let service = &*cluster::site_order::in_effect(intent, name, service);
        let served = self.served.entry(name.clone()).or_default();
        let slots = observe_slots(manager, intent, facts, name, service, served);
        self.rollouts.differs_by_slot = cluster::rollout::differs_by_slot(intent, &service.spec);
        self.rollouts.keeps_unnamed_volumes = volumes::keeps_unnamed(intent, &service.spec);
        self.rollouts.slots_in_circle = volumes::slots_in_circle(intent, name);
        self.rollouts.begun_moves = moves::begun_slots(intent, name);
        let frozen_node = cluster::rollout::find_frozen_node(intent, facts, name, service, |node| {
            manager.dispatcher.is_connected(node)
        });
        self.rollouts.keeps_serving_tasks = frozen_node.is_some();
        let mut step = self.rollouts.step(now, name, service, &slots);

        // A missing image or an obstacle of policy holds the rollout back. An awaited node only explains a delay.
        let obstacle = image_gate::obstacle(manager.image_gates.borrow().get(name), intent, service, &slots)
            .or_else(|| outages::policy_obstacle(intent, facts, name, service));
        if obstacle.is_some() {
            // The time of the wait does not count against a new task.
            self.rollouts.forget(name);
            step.commands
                .retain(|command| !matches!(command, Command::Advance { .. }));
        }

        let new_nodes = choose_nodes(manager, intent, facts, name, service, &step.batch());
        self.moves.step(now, intent, name, &slots, new_nodes, &mut step);

        let reason_to_wait = obstacle
            .or_else(|| outages::describe_kept_tasks(intent, facts, service, frozen_node?))
            .or_else(|| outages::awaited_node(intent, facts, service, &slots));
        if let Some(why) = reason_to_wait {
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
            let outcome = manager
                .propose(crate::guarded_rollback::keep_guards(intent, command))
                .await;
            manager.stuck.record_step(name, service, outcome.as_ref().err());
            if outcome.is_err() {
                self.rollouts.forget(name);
                self.wake_by(now + RETRY_DELAY);
                break;
            }
        }
    }
}

/// Returns the slots of an update's `batch` that get another node.
fn choose_nodes(
    manager: &Manager,
    intent: &Intent,
    facts: &Facts,
    name: &Name,
    service: &Service,
    batch: &SlotSet,
) -> Placed {
    if batch.is_empty() {
        return Placed::new();
    }
    let inventoried = manager.inventoried.lock().ignore_poison().clone();
    let has_known_volumes = |slot, node| {
        let (spec, generation) = service.template(slot);
        let may_have_unknown = volumes::keeps_unnamed(intent, &service.spec) && volumes::can_keep_unnamed(spec);
        let run = SlotRun { slot, node, generation };
        !may_have_unknown || inventoried.get(name).is_some_and(|runs| runs.contains(&run))
    };
    let is_pushed = model::pushed_image::of_spec(&service.spec).is_some();
    let gate = manager.image_gates.borrow().get(name).cloned();
    let can_start = |node| {
        let is_troubled = facts
            .verdicts
            .get(&node)
            .is_some_and(|verdict| !verdict.conditions.is_empty());
        let has_image = !is_pushed || gate.as_ref().is_some_and(|gate| gate.holders.contains(&node));
        !is_troubled && has_image && can_run_tasks(facts, node, manager.node.me, service)
    };
    manager
        .store
        .with(|state| state.choose_nodes(name, batch, has_known_volumes, can_start))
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
        let leaving = before.leaving.diff(&intent.leaving).map(|(name, _, _)| name);
        let begun = before
            .fields
            .cluster
            .begun_moves
            .diff(&intent.fields.cluster.begun_moves);

        let mut closed = Vec::new();
        for name in services.chain(leaving).chain(begun.map(|(name, _, _)| name)) {
            let service = intent.services.get(name);
            if service.is_some_and(|s| Rollouts::needs_step(s, moves::has_moves(intent, name))) {
                self.names.insert(name.clone());
            } else if self.names.remove(name) {
                closed.push(name.clone());
            }
        }
        closed
    }
}

/// Services whose next step must wait, or could not be committed, with the reason.
#[derive(Default)]
pub(crate) struct StuckServices(Mutex<BTreeMap<Name, Problem>>);

impl StuckServices {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Name, Problem>> {
        self.0.lock().ignore_poison()
    }

    /// Lists the service as stuck if its step has `failed`, and takes it off the list otherwise.
    fn record_step(&self, name: &Name, service: &Service, failed: Option<&ApiError>) {
        let Some(e) = failed else {
            self.lock().remove(name);
            return;
        };

        let what = outages::name_change(service);
        let why = e.explain().context(format_args!("{what} is held up"));
        tracing::warn!(service = %name, "{why}");
        self.lock().insert(name.clone(), why);
    }
}

impl Manager {
    /// Services whose rollout or move is stalled, with the reason.
    pub fn stuck(&self) -> BTreeMap<Name, Problem> {
        self.stuck.lock().clone()
    }

    /// The same for `ServiceView::stuck`.
    pub fn stuck_lines(&self) -> BTreeMap<Name, String> {
        let stuck = self.stuck().into_iter();
        stuck.map(|(name, why)| (name, why.to_string())).collect()
    }
}

/// Observes each slot of a service, both where it is placed and on the nodes that it is leaving.
///
/// `served` collects the published ports that the service's tasks have served since the rollout or move began, and
/// this call adds to it. A new task must serve those to be ready; other ports do not block it.
fn observe_slots(
    manager: &Manager,
    intent: &Intent,
    facts: &Facts,
    name: &Name,
    service: &Service,
    served: &mut BTreeSet<PortKey>,
) -> Vec<SlotNode> {
    let placed_slots = intent.placements.get(name);
    let leaving_slots = intent.leaving.get(name);

    // No task can serve a port that has been closed since, as by a rollback.
    served.retain(|port| service.ports.contains_key(port));

    // `served` must be complete before any task is compared with it.
    let mut ports_by_node = BTreeMap::new();
    for &node in placed_slots
        .into_iter()
        .chain(leaving_slots)
        .flat_map(|by_node| by_node.keys())
    {
        let ports_by_slot = served_ports_by_slot(intent, facts, node, name);
        for ports in ports_by_slot.values().flatten() {
            served.extend(ports.iter().cloned());
        }
        ports_by_node.insert(node, ports_by_slot);
    }

    let reports = manager.dispatcher.snapshot();
    let mut observed = Vec::new();
    for (slots_by_node, leaving) in [(placed_slots, false), (leaving_slots, true)] {
        for (&node, slots) in slots_by_node.into_iter().flatten() {
            let alive = can_run_tasks(facts, node, manager.node.me, service);
            let statuses = reports.get(&node).map(|entry| &entry.report.tasks);
            for slot in slots.iter() {
                let status = statuses.and_then(|tasks| tasks.get(&EndpointId::task(name, slot)));
                let ports = ports_by_node[&node].get(&slot).and_then(Option::as_ref);
                observed.push(SlotNode {
                    slot,
                    node,
                    leaving,
                    alive,
                    seen: status.map(|status| observe_task(service, status, ports, served)),
                });
            }
        }
    }
    observed
}

/// Whether `node` responds, and has a runner for the tasks of `service`. The leader counts itself as responsive.
fn can_run_tasks(facts: &Facts, node: NodeId, leader: NodeId, service: &Service) -> bool {
    let is_ready = facts.health.get(&node) == Some(&NodeHealth::Ready);
    let responds = node == leader || (is_ready && !view::is_stuck(facts, node));
    responds && outage::affecting(facts, node, &service.spec) != Some(Outage::NoRunner)
}

/// Combines a task's status with the `ports` that it serves, which are `None` unless all its endpoints are ready.
fn observe_task(
    service: &Service,
    status: &TaskStatus,
    ports: Option<&BTreeSet<PortKey>>,
    required_ports: &BTreeSet<PortKey>,
) -> ObservedTask {
    let never_restarts = service.spec.restart.condition == Condition::None;
    ObservedTask {
        state: status.state,
        generation: status.generation,
        ready: ports.is_some_and(|ports| required_ports.is_subset(ports)),
        fit: ports.is_some(),
        restarts: status.restarts,
        process: status.pid,
        declined: status.is_declined(),
        check_undecided: status.has_reason(TaskReason::CheckUndecided),
        is_pulling: status.has_reason(TaskReason::Pulling),
        awaits_data: status.has_reason(TaskReason::AwaitsData),
        over: status.exhausted || never_restarts,
        message: status.message.chars().take(MAX_MESSAGE_CHARS).collect(),
    }
}

/// Reads from gossip which placed slots of a service take connections.
pub(crate) fn ready_slots(intent: &Intent, facts: &Facts, name: &Name) -> SlotSet {
    let nodes = intent.placements.get(name).into_iter().flat_map(|placed| placed.keys());
    let slots = nodes.flat_map(|node| served_ports_by_slot(intent, facts, *node, name));
    slots.filter_map(|(slot, ports)| ports.map(|_| slot)).collect()
}

/// Reads from gossip which published ports the slots of the service `name` serve on `node`.
fn served_ports_by_slot(intent: &Intent, facts: &Facts, node: NodeId, name: &Name) -> PortsBySlot {
    let mut by_slot = PortsBySlot::new();
    for row in facts.rows.get(&node).into_iter().flat_map(|rows| rows.values()) {
        if let RowBody::Endpoint(endpoint) = &row.body
            && endpoint.service.as_ref() == Some(name)
            && let Some(slot) = endpoint.slot
        {
            let ports = view::served_ports(intent, endpoint);
            if ports.is_some() {
                // All endpoints of a slot are in one namespace, so the ports of the first stand for all.
                by_slot.entry(slot).or_insert(ports);
            } else {
                by_slot.insert(slot, None);
            }
        }
    }
    by_slot
}
