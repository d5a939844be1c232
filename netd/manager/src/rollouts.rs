//! Carries rollouts and moves on: what is seen of the tasks goes into [`cluster::rollout`], what it decides into the log.
//! The leader alone does that.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::{Duration, Instant},
};

use cluster::{
    rollout::{ObservedTask, Rollouts, SlotNode},
    rows::Facts,
    view,
};
use model::{
    ApiError, EndpointId, Intent, Name, NodeId, RowBody,
    api::{NodeHealth, TaskStatus},
    intent::{PortKey, Service},
    spec::Condition,
};
use tokio::time::sleep_until;

use crate::{Manager, dispatcher::Leader};

/// Between two rounds: under many changes a round sees all that came by then.
const ROUNDS_APART: Duration = Duration::from_millis(20);
/// After a command that could not be put into the log.
const AGAIN: Duration = Duration::from_secs(1);

pub(crate) async fn run(m: Weak<Manager>) {
    let Some((mut intents, mut reports, mut leader)) =
        m.upgrade().map(|m| (m.store.intent(), m.hub.changed(), m.leader()))
    else {
        return;
    };
    let Some(mut facts) = m.upgrade().map(|m| m.node.facts.clone()) else {
        return;
    };
    let (began, mut rollouts, mut due) = (Instant::now(), Rollouts::default(), None::<Duration>);
    let (mut open, mut served) = (OpenRollouts::default(), BTreeMap::new());
    loop {
        let timer = began + due.unwrap_or_default();
        tokio::select! {
            r = intents.changed() => if r.is_err() { return },
            r = reports.changed() => if r.is_err() { return },
            r = facts.changed() => if r.is_err() { return },
            r = leader.changed() => if r.is_err() { return },
            () = sleep_until(timer.into()), if due.is_some() => {}
        }
        let Some(m) = m.upgrade() else {
            return;
        };
        due = None;
        if *leader.borrow_and_update() != Leader::Me {
            // Who leads next goes on from what is.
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
            m.stuck.lock().remove(&name);
        }
        for (name, service) in open.names.iter().filter_map(|n| intent.services.get_key_value(n)) {
            let places = places(
                &m,
                m.node.me,
                &intent,
                &known,
                name,
                served.entry(name.clone()).or_default(),
            );
            let step = rollouts.step(now, name, service, &places);
            due = [due, step.next].into_iter().flatten().min();
            for command in step.commands {
                tracing::info!(service = %name, ?command, "rolling");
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

/// Services that [`Rollouts`] has something to decide for.
#[derive(Default)]
struct OpenRollouts {
    seen: Arc<Intent>,
    names: BTreeSet<Name>,
}

impl OpenRollouts {
    /// Follows the log at the cost of what has changed. Gives those that there is nothing to decide for any more.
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

/// Services whose next step the log did not take, and why.
#[derive(Default)]
pub(crate) struct StuckServices(Mutex<BTreeMap<Name, String>>);

impl StuckServices {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Name, String>> {
        self.0.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// A step was tried.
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
    /// Services whose change, or a move of whose tasks, does not get on, and why.
    pub fn stuck(&self) -> BTreeMap<Name, String> {
        self.stuck.lock().clone()
    }
}

/// Every place of a service's slots, and what is seen there. `served`: published ports that its tasks have served since the
/// change or move began. A new task is ready when it serves them too; a port that nobody listened on holds nothing up.
fn places(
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
    let reports = m.hub.snapshot();
    for (leaving, map) in maps {
        for (node, slots) in map.get(name).into_iter().flatten() {
            let health = facts.health.get(node);
            let alive = *node == me || health == Some(&NodeHealth::Ready);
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
                    seen: status.map(|s| seen(intent.services.get(name), s, ready)),
                }
            }));
        }
    }
    out
}

fn seen(service: Option<&Service>, status: &TaskStatus, ready: bool) -> ObservedTask {
    let once = service.is_some_and(|s| s.spec.restart.condition == Condition::None);
    ObservedTask {
        state: status.state,
        generation: status.generation,
        ready,
        restarts: status.restarts,
        process: status.pid,
        declined: status.is_declined(),
        over: status.exhausted || once,
        message: status.message.chars().take(300).collect(),
    }
}

/// Slots of a service that have endpoints on a node, and the published ports that they serve; none: not all of its endpoints
/// take new flows.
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
