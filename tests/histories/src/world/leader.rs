//! The leader's control loops: they observe the simulated nodes, and commit what the cores decide.

use std::collections::{BTreeMap, BTreeSet};

use cluster::{
    job, moves,
    node_monitor::{HealthView, MonitorAction, NodeMonitor},
    rollout::{self, MoveBatches, ObservedTask, Rollouts, SlotNode},
    site_order,
    state::{Command, JobEnds},
    volumes::{VolumeChange, slots_in_circle},
};
use model::{
    EndpointId, Intent, Name,
    api::{NodeHealth, TaskState, TaskStatus},
    intent::SlotSet,
    reasons::TaskReason,
    verdict::{Condition, Verdict},
};

use super::{World, controller::Turn};
use crate::node::product::volume_rounds;

/// What a new leader does not know.
#[derive(Default)]
pub(crate) struct LeaderMemory {
    monitor: NodeMonitor,
    rollouts: Rollouts,
    move_batches: MoveBatches,
    /// The running deployments, by their numbers.
    pub(super) turns: BTreeMap<u64, Turn>,
    questions: volume_rounds::Questions,
    /// The nodes' responses that are on their way to the log. Other commands may overtake them.
    responses: Vec<VolumeChange>,
    /// It sees no circle of waits, as when the services reach the same files under different names.
    pub(crate) overlooks_circles: bool,
}

impl World {
    pub(crate) fn run_leader(&mut self) {
        self.record_ends_of_jobs();
        self.monitor_nodes();
        self.advance_rollouts();
        self.run_controller();
    }

    /// Commits the responses of the last round, and asks the nodes again.
    pub(crate) fn run_volume_round(&mut self) {
        let mut responses = std::mem::take(&mut self.leader.responses);
        self.rng.shuffle(&mut responses);
        for change in responses {
            self.propose(Command::Volumes(change));
        }

        let intent = self.intent();
        self.leader.questions.update(&intent);
        for node in self.nodes.values().filter(|node| node.is_reachable()) {
            self.leader
                .responses
                .extend(volume_rounds::ask_node(&self.leader.questions, &intent, node));
        }
    }

    fn record_ends_of_jobs(&mut self) {
        let intent = self.intent();
        for (name, service) in intent.services.iter().filter(|(_, service)| service.spec.job.is_some()) {
            for SlotNode { node, slot, .. } in self.observe_slots(&intent, name) {
                let status = self.nodes[&node].reports.get(&EndpointId::task(name, slot));
                if let Some(status) = status.filter(|status| job::is_final(service, slot, status)) {
                    let mut ends = JobEnds::default();
                    let of_state = match status.state {
                        TaskState::Complete => &mut ends.completed,
                        _ => &mut ends.failed,
                    };
                    of_state.insert(node, SlotSet::from_iter([slot]));
                    self.propose(Command::EndJobTasks {
                        service: name.clone(),
                        generation: service.generation,
                        ends,
                    });
                }
            }
        }
    }

    fn monitor_nodes(&mut self) {
        let intent = self.intent();
        let mut health = BTreeMap::new();
        let mut verdicts = BTreeMap::<_, Verdict>::new();
        for (id, node) in &self.nodes {
            health.insert(
                *id,
                if node.is_reachable() {
                    NodeHealth::Ready
                } else {
                    NodeHealth::Down
                },
            );
            if node.is_isolated {
                verdicts.entry(*id).or_default().conditions.insert(Condition::Isolated);
            }
        }

        let reported = BTreeSet::from_iter(
            self.nodes
                .values()
                .filter(|node| node.is_reachable())
                .map(|node| node.id),
        );
        let Some(&leader) = reported.first() else { return };
        let view = HealthView {
            leader,
            health: &health,
            verdicts: &verdicts,
            reported: &reported,
            idle: &BTreeSet::new(),
        };
        for action in self.leader.monitor.handle_health(self.now, &intent, view) {
            if let MonitorAction::SetDown { node, down } = action {
                self.oracle.note_disturbance();
                self.propose(Command::SetNodeDown { node, down });
            }
        }

        let mut stranded = BTreeMap::<_, SlotSet>::new();
        for (name, node, slot) in self.leader.monitor.evacuated(&intent) {
            let slots = stranded.entry((name, node)).or_default();
            *slots = slots.iter().chain([slot]).collect();
        }
        for due in self.leader.monitor.handle_exhausted(self.now, &intent, stranded) {
            self.oracle.note_disturbance();
            self.propose(due.command());
            self.leader.monitor.handle_answered(self.now, due);
        }
    }

    fn advance_rollouts(&mut self) {
        let intent = self.intent();
        self.leader.rollouts.retain(&intent.services);
        for (name, service) in &intent.services {
            if !Rollouts::needs_step(service, moves::has_moves(&intent, name)) {
                self.leader.rollouts.forget(name);
                continue;
            }

            let service = site_order::in_effect(&intent, name, service);
            let slots = self.observe_slots(&intent, name);
            self.leader.rollouts.differs_by_slot = rollout::differs_by_slot(&intent, &service.spec);
            self.leader.rollouts.keeps_unnamed_volumes = cluster::volumes::keeps_unnamed(&intent, &service.spec);
            if !self.leader.overlooks_circles {
                self.leader.rollouts.slots_in_circle = slots_in_circle(&intent, name);
            }
            self.leader.rollouts.begun_moves = moves::begun_slots(&intent, name);
            let mut step = self.leader.rollouts.step(self.now, name, &service, &slots);

            let has_known_volumes = |slot, node| {
                let node = &self.nodes[&node];
                node.processes.contains_key(&EndpointId::task(name, slot))
                    && volume_rounds::take_inventory(&intent, node).is_none()
            };
            let can_start = |node| self.nodes[&node].is_reachable();
            let new_nodes = self
                .state
                .choose_nodes(name, &step.batch(), has_known_volumes, can_start);
            self.leader
                .move_batches
                .step(self.now, &intent, name, &slots, new_nodes, &mut step);
            for command in step.commands {
                if self.commit(command).is_err() {
                    self.leader.rollouts.forget(name);
                    break;
                }
            }
        }
    }

    fn observe_slots(&self, intent: &Intent, name: &Name) -> Vec<SlotNode> {
        let mut observed = Vec::new();
        for (by_node, leaving) in [(intent.placements.get(name), false), (intent.leaving.get(name), true)] {
            for (id, slots) in by_node.into_iter().flatten() {
                let node = &self.nodes[id];
                for slot in slots.iter() {
                    // netd reports a slot that it withholds from the runner.
                    let withheld = TaskStatus {
                        generation: intent.services[name].template(slot).1,
                        reason: node
                            .withheld()
                            .get(&EndpointId::task(name, slot))
                            .map(|_| TaskReason::AwaitsData),
                        ..TaskStatus::of(TaskState::Accepted)
                    };
                    let status = node.reports.get(&EndpointId::task(name, slot)).unwrap_or(&withheld);
                    observed.push(SlotNode {
                        slot,
                        node: *id,
                        leaving,
                        alive: node.is_reachable(),
                        seen: node.is_reachable().then(|| observe_task(status)),
                    });
                }
            }
        }
        observed
    }
}

fn observe_task(status: &TaskStatus) -> ObservedTask {
    let is_ready = status.state == TaskState::Running && !status.has_reason(TaskReason::Draining);
    ObservedTask {
        state: status.state,
        generation: status.generation,
        ready: is_ready,
        fit: is_ready,
        restarts: status.restarts,
        process: status.pid,
        declined: status.is_declined(),
        check_undecided: false,
        is_pulling: false,
        awaits_data: status.has_reason(TaskReason::AwaitsData),
        over: status.exhausted,
        message: status.message.clone(),
    }
}
