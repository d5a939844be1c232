//! Drives rollouts and moves on the leader. Feeds task observations to the rollout core and proposes its decisions.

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
    spec::Condition,
};
use netd_util::IgnorePoison;
use netd_watchdog::with_keepalive;
use tokio::time::sleep_until;

use crate::{Manager, dispatcher::Leader, image_gate, outages};

/// Minimum interval between rounds, to coalesce bursts of changes.
const ROUNDS_APART: Duration = Duration::from_millis(20);
/// Retry delay after a failed proposal.
const AGAIN: Duration = Duration::from_secs(1);

pub(crate) async fn run(m: Weak<Manager>) {
    let Some((mut intents, mut reports, mut leader)) = m
        .upgrade()
        .map(|m| (m.store.intent(), m.dispatcher.changed(), m.leader()))
    else {
        return;
    };
    let Some((mut facts, mut gates)) = m.upgrade().map(|m| (m.node.facts.clone(), m.image_gates.subscribe())) else {
        return;
    };
    let (began, mut rollouts, mut due) = (Instant::now(), Rollouts::default(), None::<Duration>);
    let (mut open, mut served) = (OpenRollouts::default(), BTreeMap::new());
    let mut gated = BTreeSet::new();
    loop {
        let timer = began + due.unwrap_or_default();
        let leads = *leader.borrow() == Leader::Me;
        tokio::select! {
            r = intents.changed(), if leads => if r.is_err() { return },
            r = reports.changed(), if !open.names.is_empty() => if r.is_err() { return },
            r = facts.changed(), if !open.names.is_empty() => if r.is_err() { return },
            r = gates.changed(), if !open.names.is_empty() => if r.is_err() { return },
            r = leader.changed() => if r.is_err() { return },
            () = sleep_until(timer.into()), if due.is_some() => {}
            // Without a rollout, nothing else would show the watchdog that this loop still runs.
            () = with_keepalive(std::future::pending()) => {}
        }
        let Some(m) = m.upgrade() else {
            return;
        };
        due = None;
        if *leader.borrow_and_update() != Leader::Me {
            // The next leader continues from the current state.
            (rollouts, open) = (Rollouts::default(), OpenRollouts::default());
            served.clear();
            m.stuck.lock().clear();
            continue;
        }
        let intent = intents.borrow_and_update().clone();
        let (known, now) = (m.node.facts(), began.elapsed());
        for name in open.follow(&intent) {
            rollouts.forget(&name);
            served.remove(&name);
            gated.remove(&name);
            m.stuck.lock().remove(&name);
        }
        for (name, service) in open.names.iter().filter_map(|n| intent.services.get_key_value(n)) {
            let slot_nodes = slot_nodes(
                &m,
                m.node.me,
                &intent,
                &known,
                name,
                served.entry(name.clone()).or_default(),
            );
            rollouts.differs_by_slot = cluster::rollout::differs_by_slot(&intent, &service.spec);
            let mut step = rollouts.step(now, name, service, &slot_nodes);
            let obstacle = image_gate::obstacle(gates.borrow().get(name), &intent, service, &slot_nodes);
            if let Some(why) = obstacle.or_else(|| outages::policy_obstacle(&intent, &known, name, service)) {
                // The time of the wait does not count against a new task.
                rollouts.forget(name);
                step.commands
                    .retain(|command| !matches!(command, Command::Advance { .. }));
                m.stuck.lock().insert(name.clone(), why);
                gated.insert(name.clone());
            } else if let Some(why) = outages::awaited_node(&intent, &known, service, &slot_nodes) {
                m.stuck.lock().insert(name.clone(), why);
                gated.insert(name.clone());
            } else if gated.remove(name) {
                m.stuck.lock().remove(name);
            }
            due = [due, step.next].into_iter().flatten().min();
            for command in step.commands {
                tracing::info!(service = %name, ?command, "rolling");
                log_step(name, service, &command, &slot_nodes);
                let outcome = m.propose(command).await;
                m.stuck.note(name, service, outcome.as_ref().err());
                if outcome.is_err() {
                    rollouts.forget(name);
                    due = Some(due.map_or(now + AGAIN, |at| at.min(now + AGAIN)));
                    break;
                }
            }
        }
        drop(m);
        tokio::time::sleep(ROUNDS_APART).await;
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
    seen: Arc<Intent>,
    names: BTreeSet<Name>,
}

impl OpenRollouts {
    /// Updates the set incrementally. Returns the services that have finished.
    fn follow(&mut self, intent: &Arc<Intent>) -> Vec<Name> {
        let before = std::mem::replace(&mut self.seen, intent.clone());
        let services = before.services.diff(&intent.services).map(|(name, _, _)| name);
        let moves = before.leaving.diff(&intent.leaving).map(|(name, _, _)| name);
        let mut closed = Vec::new();
        for name in services.chain(moves) {
            let service = intent.services.get(name);
            if service.is_some_and(|s| Rollouts::concerns(s, intent.leaving.contains_key(name))) {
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
fn slot_nodes(
    m: &Manager,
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
    let all: BTreeMap<NodeId, BTreeMap<u32, Option<BTreeSet<PortKey>>>> = nodes
        .map(|node| (*node, ready_slots(intent, facts, *node, name)))
        .collect();
    served.extend(
        all.values()
            .flat_map(|slots| slots.values().flatten().flatten().cloned()),
    );
    let reports = m.dispatcher.snapshot();
    for (leaving, map) in maps {
        for (node, slots) in map.get(name).into_iter().flatten() {
            let health = facts.health.get(node);
            let answers = *node == me || (health == Some(&NodeHealth::Ready) && !view::is_stuck(facts, *node));
            let lacks_runner = intent
                .services
                .get(name)
                .is_some_and(|service| outage::affecting(facts, *node, &service.spec) == Some(Outage::NoRunner));
            let alive = answers && !lacks_runner;
            let told = reports.get(node).map(|r| &r.report.tasks);
            out.extend(slots.iter().map(|slot| {
                let status = told.and_then(|t| t.get(&EndpointId::task(name, slot)));
                let ports = all.get(node).and_then(|slots| slots.get(&slot)?.as_ref());
                let ready = ports.is_some_and(|ports| served.is_subset(ports));
                SlotNode {
                    slot,
                    node: *node,
                    leaving,
                    alive,
                    seen: status.map(|s| seen(intent.services.get(name), s, ready, ports.is_some())),
                }
            }));
        }
    }
    out
}

fn seen(service: Option<&Service>, status: &TaskStatus, ready: bool, fit: bool) -> ObservedTask {
    let once = service.is_some_and(|s| s.spec.restart.condition == Condition::None);
    ObservedTask {
        state: status.state,
        generation: status.generation,
        ready,
        fit,
        restarts: status.restarts,
        process: status.pid,
        declined: status.is_declined(),
        over: status.exhausted || once,
        message: status.message.chars().take(300).collect(),
    }
}

/// Maps a service's slots on `node` to the published ports that they serve. `None` means that some endpoint of the slot
/// is not ready.
fn ready_slots(intent: &Intent, facts: &Facts, node: NodeId, name: &Name) -> BTreeMap<u32, Option<BTreeSet<PortKey>>> {
    let mut out = BTreeMap::new();
    for row in facts.rows.get(&node).into_iter().flat_map(|rows| rows.values()) {
        if let RowBody::Endpoint(e) = &row.body
            && e.service.as_ref() == Some(name)
            && let Some(slot) = e.slot
        {
            let ports = view::served(intent, e);
            // All of its endpoints are in one namespace.
            out.entry(slot)
                .and_modify(|known: &mut Option<_>| *known = known.take().filter(|_| ports.is_some()))
                .or_insert_with(|| ports.clone());
        }
    }
    out
}
