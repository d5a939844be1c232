//! Reduces the intent and the leader's facts to what the plan needs to know about one address.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use model::{
    Intent, NodeId,
    api::{EngineDescription, NodeHealth, TaskState},
    floating::{AddressMover, AddressRow, AddressState, MoveProgress},
    intent::{Availability, ObjectKey, Role},
    reasons::{AddressPenalty, obstacles},
};
use netd_gossip::facts::{Facts, is_reached};

use super::{Rivals, run::eligible_managers};
use crate::{
    address_runs::{purpose, run_name},
    floating::Eligibility,
    job::logged_end,
    view::{
        holders::{address_rows, has_address},
        shown_health,
    },
};

/// With fewer managers than this, the death of one ends their majority.
const MANAGERS_THAT_SURVIVE_A_DEATH: usize = 3;

/// How well a node could hold the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fitness {
    /// It may take the address.
    Fit,
    /// It may keep the address, but not take it. It is paused, has an exclusive rival, or the leader has no clear verdict on it.
    KeepsOnly,
    /// It works, but is drained, outside the constraints, or has been asked to hand the address over.
    Leaving,
    /// Its netd is down, and its kernel forwards by old tables.
    Stopped,
    /// It reports that it cannot have the address.
    Unable,
    Dead,
}

/// One node, as a holder of the address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Standing {
    pub(super) id: NodeId,
    pub(super) fitness: Fitness,
    /// It reports that it serves the address.
    pub(super) is_prepared: bool,
    pub(super) penalties: BTreeSet<AddressPenalty>,
    /// After its death, no leader could move the address.
    pub(super) is_needed_for_majority: bool,
}

/// A run whose service exists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OpenRun {
    /// Tells runs apart.
    pub(super) generation: u64,
    pub(super) holder: NodeId,
    /// The address has got another job since the start of the run.
    pub(super) is_outdated: bool,
    pub(super) state: RunState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RunState {
    Going,
    Succeeded,
    Failed,
    /// Its manager is dead, cut off or without netd, or may no longer run it.
    Lost,
}

/// The input of [`MovePlanner::next_step`](super::MovePlanner::next_step).
#[derive(Debug, Clone, Default)]
pub struct Situation {
    pub(super) progress: MoveProgress,
    pub(super) timeout: Duration,
    /// All nodes, in their order of succession.
    pub(super) nodes: Vec<Standing>,
    /// Some living node has not said yet whether it could hold the address.
    pub(super) awaits_reports: bool,
    pub(super) run: Option<OpenRun>,
    /// The same node is chosen for one of the [`Rivals`].
    pub(super) must_separate: bool,
    /// An earlier run may not have ended yet.
    pub(super) is_fenced: bool,
    /// The managers that could run the job now, the best first. Empty while no run is needed.
    pub(super) managers: Vec<NodeId>,
    /// The log has just been restored from a backup.
    pub(super) is_restoring: bool,
}

impl Situation {
    /// Returns `None` unless a job moves `address`. `eligibility` must be that of the address.
    pub fn observe(
        intent: &Intent,
        facts: &Facts,
        leader: NodeId,
        address: IpAddr,
        eligibility: &Eligibility,
    ) -> Option<Situation> {
        let cluster = &intent.fields.cluster;
        let mover = cluster.address_movers.get(&address)?;
        let progress = cluster.address_moves.get(&address).cloned().unwrap_or_default();
        let observer = Observer { intent, facts, leader };

        let rows = address_rows(facts, address);
        let reporting = BTreeSet::from_iter(rows.iter().map(|(id, _)| *id));
        let silent = Vec::from_iter(intent.nodes.keys().copied().filter(|id| !reporting.contains(id)));
        let with_rows = rows.into_iter().map(|(id, row)| (id, Some(row)));
        let all = with_rows.chain(silent.iter().map(|id| (*id, None)));

        let rivals = Rivals::of(cluster, address);
        let mut nodes = observer.rate_nodes(all, eligibility);
        for node in &mut nodes {
            if node.fitness == Fitness::Fit && rivals.occupant(node.id).is_some() {
                node.fitness = Fitness::KeepsOnly;
            }
        }

        let writers = intent.register().writers.get(&run_name(address));
        Some(Situation {
            timeout: Duration::from_millis(mover.timeout_ms),
            nodes,
            must_separate: !rivals.on_same_node().is_empty(),
            awaits_reports: silent.iter().any(|id| observer.health(*id) == NodeHealth::Ready),
            run: observer.find_run(address, mover),
            is_fenced: writers.is_some_and(|writers| !writers.fences.is_empty()),
            managers: observer.rank_managers(mover, &progress),
            is_restoring: cluster.awaits_survivors,
            progress,
        })
    }

    pub fn progress(&self) -> &MoveProgress {
        &self.progress
    }

    pub(super) fn chosen(&self) -> Option<&Standing> {
        self.nodes.iter().find(|node| Some(node.id) == self.progress.chosen)
    }
}

struct Observer<'a> {
    intent: &'a Intent,
    facts: &'a Facts,
    leader: NodeId,
}

impl Observer<'_> {
    fn health(&self, node: NodeId) -> NodeHealth {
        shown_health(self.facts, self.leader, node)
    }

    fn rate_nodes<'a>(
        &self,
        nodes: impl Iterator<Item = (NodeId, Option<&'a AddressRow>)>,
        eligibility: &Eligibility,
    ) -> Vec<Standing> {
        let managers = self.intent.nodes.values().filter(|node| node.role == Role::Manager);
        let needs_all_managers = managers.count() < MANAGERS_THAT_SURVIVE_A_DEATH;

        let rated = nodes.filter_map(|(id, row)| {
            let is_manager = self.intent.nodes.get(&id)?.role == Role::Manager;
            Some(Standing {
                id,
                fitness: self.fitness(id, row, eligibility.availability(id)),
                is_prepared: row.is_some_and(has_address),
                penalties: obstacles::decode_penalties(row.and_then(|row| row.obstacle.as_deref())),
                is_needed_for_majority: is_manager && needs_all_managers,
            })
        });
        rated.collect()
    }

    /// `availability` is `None` for a node outside the constraints.
    fn fitness(&self, id: NodeId, row: Option<&AddressRow>, availability: Option<Availability>) -> Fitness {
        match (self.health(id), row.map(|row| row.state), availability) {
            (NodeHealth::Down, ..) => Fitness::Dead,
            (_, Some(AddressState::Unable), _) => Fitness::Unable,
            (_, _, None | Some(Availability::Drain)) | (_, Some(AddressState::Leaving), _) => Fitness::Leaving,
            (NodeHealth::DaemonDown, ..) => Fitness::Stopped,
            (NodeHealth::Ready, Some(_), Some(Availability::Active)) if is_reached(self.facts, id) => Fitness::Fit,
            _ => Fitness::KeepsOnly,
        }
    }

    fn find_run(&self, address: IpAddr, mover: &AddressMover) -> Option<OpenRun> {
        let name = run_name(address);
        let service = self.intent.services.get(&name)?;
        let purpose = purpose(&service.spec)?;

        // The run is bound to its manager. A drain or a demotion takes it away there, and it can go nowhere else.
        let is_placed = self.intent.placements.get(&name).into_iter().flatten().next().is_some();
        let is_stranded = !is_placed && !eligible_managers(self.intent, &service.spec).contains(&purpose.manager);
        let is_down = matches!(self.health(purpose.manager), NodeHealth::Down | NodeHealth::DaemonDown);
        let state = match logged_end(self.intent, &name, 1) {
            Some(TaskState::Complete) => RunState::Succeeded,
            Some(_) => RunState::Failed,
            None if is_stranded || is_down => RunState::Lost,
            None => RunState::Going,
        };
        Some(OpenRun {
            generation: service.generation,
            holder: purpose.holder,
            is_outdated: purpose.job != mover.job.as_str(),
            state,
        })
    }

    fn rank_managers(&self, mover: &AddressMover, progress: &MoveProgress) -> Vec<NodeId> {
        let Some(job) = self.intent.services.get(&mover.job).filter(|_| !progress.is_settled) else {
            return Vec::new();
        };
        let mut managers = eligible_managers(self.intent, &job.spec);
        managers.retain(|id| self.health(*id) == NodeHealth::Ready && self.intent.fields.node(*id).outage.is_none());

        let needs_docker = job.spec.run().image.is_some();
        managers.sort_by_key(|id| {
            let engine = EngineDescription::of(&self.intent.record(&ObjectKey::Node(*id)).annotations);
            // A holder that loses the address may be shutting down. The leader is certain to be alive.
            let is_losing_it = progress.holder == Some(*id) && progress.chosen != Some(*id);
            (needs_docker && engine.is_none(), is_losing_it, *id != self.leader)
        });
        managers
    }
}
