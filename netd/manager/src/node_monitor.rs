//! Keeps the board, and moves the slots of nodes that are dead for longer than their grace. The leader alone does that.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Weak,
    time::{Duration, Instant},
};

use cluster::{
    rows::Facts,
    state::{Applied, Command, NewNode},
    view,
};
use model::{
    ApiError, Code, Intent, Name, NodeId,
    api::NodeHealth,
    intent::{Availability, Machine, Node, SlotSet},
};

use crate::{Manager, cluster_tasks::ClusterTasks, dispatcher::Leader};

/// Between two looks at who is dead for how long.
const OVERSEE: Duration = Duration::from_millis(500);
/// How long a node that answers again may take to tell a new leader whether it can start tasks.
const TOLD: Duration = Duration::from_secs(3);
/// Before slots that no other node may take are tried to be moved again.
const AGAIN: Duration = Duration::from_secs(30);
/// Between two rounds: under many changes a round sees all that came by then.
const ROUNDS_APART: Duration = Duration::from_millis(20);

pub(crate) async fn run(m: Weak<Manager>) {
    let Some((mut intents, mut reports, mut leader)) =
        m.upgrade().map(|m| (m.store.intent(), m.hub.changed(), m.leader()))
    else {
        return;
    };
    let mut since: BTreeMap<NodeId, (NodeHealth, Instant)> = BTreeMap::new();
    let mut relieved = Relieved::new();
    let mut tick = tokio::time::interval(OVERSEE);
    loop {
        tokio::select! {
            r = intents.changed() => if r.is_err() { return },
            r = reports.changed() => if r.is_err() { return },
            r = leader.changed() => if r.is_err() { return },
            _ = tick.tick() => {}
        }
        let Some(m) = m.upgrade() else {
            return;
        };
        if *leader.borrow_and_update() != Leader::Me {
            // Who leads next begins with what the nodes report to it.
            since.clear();
            relieved.clear();
            m.with_board(|b| *b = ClusterTasks::default());
            continue;
        }
        let (intent, facts, now) = (m.node.intent(), m.node.facts(), Instant::now());
        let (mut idle, mut told) = (BTreeSet::new(), BTreeSet::new());
        m.hub.each(|node, report| {
            if report.idle {
                idle.insert(node);
            }
            // A stream begins with an empty report.
            if report.applied > 0 {
                told.insert(node);
            }
        });
        m.with_board(|board| {
            board.idle(idle.clone());
            board.place(&intent, now);
            m.hub.each(|node, report| board.ended(node, &report.past));
        });
        let health = |id: NodeId| match id == m.node.me {
            true => NodeHealth::Ready,
            false => facts.health.get(&id).copied().unwrap_or(NodeHealth::Unknown),
        };
        let without = without_runner(&intent, &idle, health);
        if let Err(e) = judge(&m, &intent, health, (&without, &told), &mut since, now).await {
            tracing::warn!("a node's state cannot be put into the log: {}", e.message);
        }
        if let Err(e) = machines(&m, &intent).await {
            tracing::warn!("what a node is cannot be put into the log: {}", e.message);
        }
        if let Err(e) = names(&m, &intent, &facts).await {
            tracing::warn!("a node's new name cannot be put into the log: {}", e.message);
        }
        relieve(&m, &intent, &mut relieved, now).await;
        drop(m);
        tokio::time::sleep(ROUNDS_APART).await;
    }
}

/// Which slots the log was asked to give to other nodes, and when.
type Relieved = BTreeMap<(Name, NodeId), (SlotSet, Instant)>;

/// Slots whose restarts are used up where they are go elsewhere, if they may.
async fn relieve(m: &Manager, intent: &Intent, relieved: &mut Relieved, now: Instant) {
    let told = m.hub.tasks(|_, t| t.exhausted);
    let used_up = m.with_board(|b| b.used_up(&told));
    relieved.retain(|key, _| used_up.contains_key(key));
    for ((service, node), slots) in used_up {
        let key = (service.clone(), node);
        let asked = relieved.get(&key);
        let again = |(before, at): &(SlotSet, Instant)| *before == slots && now.saturating_duration_since(*at) < AGAIN;
        if asked.is_some_and(again) || intent.nodes.len() < 2 {
            continue;
        }
        let command = Command::Avoid {
            service: service.clone(),
            node,
            slots: slots.clone(),
        };
        let why = match m.propose(command).await {
            Ok(_) => {
                tracing::info!(%service, %node, "restarts are used up: tried on other nodes");
                None
            }
            Err(e) if e.code == Code::Conflict => Some(e.message),
            Err(e) => {
                tracing::warn!(%service, %node, "restarts are used up, and it cannot be moved: {}", e.message);
                continue;
            }
        };
        m.with_board(|b| b.stays(&service, node, why));
        relieved.insert(key, (slots, now));
    }
}

impl Manager {
    pub(crate) fn with_board<T>(&self, f: impl FnOnce(&mut ClusterTasks) -> T) -> T {
        // No code panics while it holds the lock; if one did, the board would still be whole.
        f(&mut self.board.lock().unwrap_or_else(|e| e.into_inner()))
    }
}

/// What nodes say of their machines goes into the log when it differs from what is there.
async fn machines(m: &Manager, intent: &Intent) -> Result<(), ApiError> {
    for (id, r) in m.hub.snapshot() {
        let (told, node) = (&r.report.machine, intent.nodes.get(&id));
        if *told != Machine::default() && node.is_some_and(|n| n.machine != *told) {
            m.propose(Command::SetMachine {
                node: id,
                machine: told.clone(),
            })
            .await?;
        }
    }
    Ok(())
}

/// A node that calls itself otherwise than when it joined gets its new name in the log.
async fn names(m: &Manager, intent: &Intent, facts: &Facts) -> Result<(), ApiError> {
    for (id, node) in intent.nodes.iter() {
        let Some(row) = view::node_row(facts, *id).filter(|row| row.hostname != node.hostname) else {
            continue;
        };
        let renamed = NewNode {
            hostname: row.hostname.clone(),
            role: node.role,
            key: node.key.clone(),
            rpc: node.rpc.clone(),
        };
        tracing::info!(node = %id, was = node.hostname, name = row.hostname, "a node has another name");
        // The command of a node that joins again with its key. If the node was removed meanwhile, it made a new entry.
        if let (_, Applied::Node(made)) = m.propose(Command::AddNode(renamed)).await?
            && made != *id
        {
            m.propose(Command::RemoveNode { node: made }).await?;
        }
    }
    Ok(())
}

/// Idle nodes that get no tasks for now: those without a runner, as long as another node has one. If none has, tasks are
/// placed as ever, and `service ps` says what to start.
fn without_runner(intent: &Intent, idle: &BTreeSet<NodeId>, health: impl Fn(NodeId) -> NodeHealth) -> BTreeSet<NodeId> {
    let takes = |(id, node): (&NodeId, &Node)| {
        node.availability == Availability::Active && !idle.contains(id) && health(*id) == NodeHealth::Ready
    };
    match intent.nodes.iter().any(takes) {
        true => idle.clone(),
        false => BTreeSet::new(),
    }
}

/// Tells the log which nodes may have tasks.
async fn judge(
    m: &Manager,
    intent: &Intent,
    health: impl Fn(NodeId) -> NodeHealth,
    (without_runner, told): (&BTreeSet<NodeId>, &BTreeSet<NodeId>),
    since: &mut BTreeMap<NodeId, (NodeHealth, Instant)>,
    now: Instant,
) -> Result<(), ApiError> {
    since.retain(|id, _| intent.nodes.contains_key(id));
    for (id, node) in &intent.nodes {
        let health = health(*id);
        let at = since.entry(*id).or_insert((health, now));
        if at.0 != health {
            tracing::info!(node = %id, ?health, "a node changed");
            *at = (health, now);
        }
        let grace = match health {
            NodeHealth::Down => intent.settings.node_grace(),
            NodeHealth::DaemonDown => intent.settings.daemon_grace(),
            NodeHealth::Unknown => continue,
            NodeHealth::Ready => Duration::ZERO,
        };
        let ready_for = now.saturating_duration_since(at.1);
        if node.down && health == NodeHealth::Ready && !told.contains(id) && ready_for < TOLD {
            continue;
        }
        let down = health != NodeHealth::Ready || without_runner.contains(id);
        if node.down != down && now.saturating_duration_since(at.1) >= grace {
            if without_runner.contains(id) {
                tracing::warn!(node = %id, "no tasks are placed there: netd-run does not run");
            }
            m.propose(Command::SetNodeDown { node: *id, down }).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use model::intent::Role;

    use super::*;

    #[test]
    fn nodes_without_a_runner_get_tasks_only_if_no_other_node_has_one() {
        let mut intent = Intent::default();
        for id in 1..=3 {
            let node = Node {
                hostname: format!("host{id}"),
                role: Role::Worker,
                availability: Availability::Active,
                key: Vec::new(),
                down: false,
                rpc: None,
                raft: None,
                labels: Default::default(),
                max_tasks: None,
                machine: Machine::default(),
            };
            intent.nodes.insert(NodeId(id), node);
        }
        let all = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let up = |_| NodeHealth::Ready;
        assert_eq!(without_runner(&intent, &all(&[2, 3]), up), all(&[2, 3]));
        assert_eq!(
            without_runner(&intent, &all(&[1, 2, 3]), up),
            all(&[]),
            "it has to wait somewhere"
        );
        let one_dead = |id| {
            if id == NodeId(1) {
                NodeHealth::Down
            } else {
                NodeHealth::Ready
            }
        };
        assert_eq!(without_runner(&intent, &all(&[2, 3]), one_dead), all(&[]));
        if let Some(n) = intent.nodes.get_mut(&NodeId(1)) {
            n.availability = Availability::Drain;
        }
        assert_eq!(without_runner(&intent, &all(&[2, 3]), up), all(&[]), "n1 takes none");
    }
}
