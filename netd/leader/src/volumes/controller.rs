//! The leader's loop that keeps the register true, and carries out the moves in it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::{
    view::forwards,
    volumes::{self, Use},
};
use model::{Intent, NodeId, api::TaskState, intent::Role};
use netd_lifecycle::{ClusterMember, Daemon};
use tokio::time::sleep;

use super::{
    inventory_rounds::{InventoryRounds, needs_inventory},
    leader::Leader,
    node_inventory,
    questions::{BUSY, Job, Question, ask},
    transfer,
};
use crate::leading::while_leading;

/// A manager notices so soon that it leads.
const CALM: Duration = Duration::from_secs(1);
/// A change of the log keeps the rounds frequent for so long.
const AFTER_CHANGE: Duration = Duration::from_secs(30);
/// Moves beyond this number wait. Each takes two of the leader's streams.
const MAX_MOVES: usize = 8;

/// Runs in every cluster that this node enters, until it is dropped.
pub async fn run(d: Arc<Daemon>) {
    while_leading(&d, |c, _| follow(&d, c)).await;
}

async fn follow(d: &Arc<Daemon>, c: Arc<ClusterMember>) {
    let (mut changes, mut keeper, mut changed) = (c.intent_changes(), Keeper::default(), Instant::now());
    loop {
        let has_work = c.role() == Role::Manager && has_volumes(&c.intent());
        match c.leading().filter(|_| has_work).and_then(|_| Leader::of(d).ok()) {
            Some(leader) => keeper.round(&leader),
            None => keeper = Keeper::default(),
        }
        sleep(BUSY).await;
        let is_calm =
            (keeper.unrecorded.is_empty() && keeper.inventories.is_idle()) || changed.elapsed() > AFTER_CHANGE;
        tokio::select! {
            result = changes.changed() => match result {
                Ok(()) => changed = Instant::now(),
                Err(_) => return,
            },
            () = sleep(if is_calm { CALM } else { Duration::ZERO }), if has_work => {}
        }
    }
}

fn has_volumes(intent: &Intent) -> bool {
    !intent.register().volumes.is_empty()
        || intent.services.iter().any(|(name, service)| {
            volumes::is_tracked(intent, name, &service.spec) || needs_inventory(intent, name, service)
        })
}

#[derive(Default)]
struct Keeper {
    /// The revision that the next two fields are derived from.
    revision: u64,
    unrecorded: BTreeMap<NodeId, Vec<Use>>,
    /// Each node's idle copies, and those that its host had under a former id.
    doubtful: BTreeMap<NodeId, [BTreeSet<String>; 2]>,
    uses: BTreeMap<NodeId, Question<Vec<(Use, TaskState)>>>,
    rechecks: BTreeMap<NodeId, Question<[BTreeSet<String>; 2]>>,
    inventories: InventoryRounds,
    /// By the revision that began each.
    moves: BTreeMap<u64, Job>,
}

impl Keeper {
    fn round(&mut self, leader: &Leader) {
        let intent = leader.intent();
        if self.revision != intent.revision {
            self.derive(&intent);
        }
        self.inventories.run_round(leader, &intent);
        self.ask_about_uses(leader);
        self.ask_about_copies(leader, &intent);
        let mut running = std::mem::take(&mut self.moves);
        let mut open = Vec::from_iter(
            intent
                .register()
                .moves
                .iter()
                .filter(|(_, open)| open.failure.is_none()),
        );
        open.sort_by_key(|(_, open)| open.revision);
        for (name, open) in open.into_iter().take(MAX_MOVES) {
            let job = running.remove(&open.revision).filter(|job| !job.is_finished());
            let start = || Job::start(transfer::run(leader.clone(), name.clone(), open.clone()));
            self.moves.insert(open.revision, job.unwrap_or_else(start));
        }
    }

    fn derive(&mut self, intent: &Intent) {
        self.revision = intent.revision;
        // The surviving nodes may know of newer copies than a restored log, so no record may get newer than theirs.
        let (unrecorded, idle) = match intent.fields.cluster.awaits_survivors {
            true => Default::default(),
            false => (volumes::unrecorded(intent), volumes::idle_copies(intent)),
        };
        self.unrecorded = unrecorded;
        self.doubtful.clear();
        for (kind, by_node) in [idle, volumes::orphans(intent)].into_iter().enumerate() {
            for (node, names) in by_node {
                self.doubtful.entry(node).or_default()[kind] = names;
            }
        }
        self.uses.retain(|node, _| self.unrecorded.contains_key(node));
        self.rechecks.retain(|node, _| self.doubtful.contains_key(node));
    }

    fn ask_about_uses(&mut self, leader: &Leader) {
        let facts = leader.c.facts();
        let services = BTreeSet::from_iter(self.unrecorded.values().flatten().map(|used| &used.service));
        let mut states = BTreeMap::new();
        for service in services {
            let tasks = leader.m.tasks(service, &facts).into_iter();
            for task in tasks.filter(|task| (TaskState::Starting..TaskState::Rejected).contains(&task.state)) {
                let state = states.entry((service, task.slot, task.node)).or_insert(task.state);
                *state = task.state.min(*state);
            }
        }
        for (&node, uses) in &self.unrecorded {
            let begun = Vec::from_iter(
                uses.iter()
                    .filter_map(|used| Some((used.clone(), *states.get(&(&used.service, used.slot, node))?))),
            );
            if !begun.is_empty() && forwards(&facts, node) {
                let leader = leader.clone();
                ask(&mut self.uses, node, begun, BUSY * 2, |begun| {
                    Job::start(async move { node_inventory::record_uses(&leader, node, &begun).await })
                });
            }
        }
    }

    fn ask_about_copies(&mut self, leader: &Leader, intent: &Arc<Intent>) {
        let facts = leader.c.facts();
        for (&node, names) in self.doubtful.iter().filter(|(node, _)| forwards(&facts, **node)) {
            let (leader, intent) = (leader.clone(), intent.clone());
            ask(&mut self.rechecks, node, names.clone(), CALM * 2, |[idle, sought]| {
                Job::start(async move { node_inventory::recheck(&leader, &intent, node, idle, sought).await })
            });
        }
    }
}
