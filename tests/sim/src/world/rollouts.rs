//! Drives rollouts and moves as a leader's daemon does, and checks the core's decisions.

use cluster::{
    moves,
    rollout::{ObservedTask, Rollouts, SlotNode},
    state::Command,
};
use model::{Name, NodeId, api::TaskState};

use super::{
    World,
    client::{Purpose, of_host},
};
use crate::oracle::{Check, broken};

impl World {
    /// One round of a leader.
    pub(crate) fn roll(&mut self, host: usize) -> Check {
        let Some(m) = self.hosts[host].manager.as_ref().filter(|_| self.script.shape.agents) else {
            return Ok(());
        };
        // Wait for the previous command, since the next step depends on its result.
        if !self.clients[of_host(host)].is_idle() {
            return Ok(());
        }
        let intent = m.read().intent();
        let now = self.local(host);
        let mut rollouts = std::mem::take(&mut self.hosts[host].leader.rollouts);
        let mut orders = Vec::new();
        rollouts.retain(&intent.services);
        for (name, service) in &intent.services {
            if !Rollouts::needs_step(service, moves::has_moves(&intent, name)) {
                rollouts.forget(name);
                continue;
            }
            let mut slot_nodes = Vec::new();
            for (leaving, map) in [(false, &intent.placements), (true, &intent.leaving)] {
                for (node, slots) in map.get(name).into_iter().flatten() {
                    slot_nodes.extend(
                        slots
                            .iter()
                            .map(|slot| self.slot_node(host, name, *node, slot, leaving)),
                    );
                }
            }
            rollouts.begun_moves = moves::begun_slots(&intent, name);
            let mut step = rollouts.step(now, name, service, &slot_nodes);
            let batches = &mut self.hosts[host].leader.move_batches;
            batches.step(now, &intent, name, &slot_nodes, Default::default(), &mut step);
            for command in step.commands {
                allowed(name, service, &slot_nodes, &command)?;
                orders.push(command);
            }
        }
        self.hosts[host].leader.rollouts = rollouts;
        for command in orders {
            self.order(of_host(host), command, Purpose::Other);
        }
        Ok(())
    }

    /// The leader's view of a slot on a node: its current state, if the host is reachable.
    fn slot_node(&self, leader: usize, name: &Name, node: NodeId, slot: u32, leaving: bool) -> SlotNode {
        let at = self.host_of(node).filter(|at| self.connected(*at, leader));
        let endpoint = at.and_then(|at| self.hosts[at].kept.endpoints.get(&(name.clone(), slot)));
        // A stop-first move waits for this report.
        let has_stopped = leaving && at.is_some() && endpoint.is_none();
        SlotNode {
            slot,
            node,
            leaving,
            alive: at.is_some(),
            seen: (endpoint.is_some() || has_stopped).then(|| ObservedTask {
                state: if has_stopped {
                    TaskState::Shutdown
                } else {
                    TaskState::Running
                },
                generation: endpoint.map_or(0, |e| e.generation()),
                ready: !has_stopped,
                fit: !has_stopped,
                restarts: 0,
                process: None,
                declined: false,
                check_undecided: false,
                is_pulling: false,
                awaits_data: false,
                over: false,
                message: String::new(),
            }),
        }
    }
}

/// Checks the leader's decision independently of the core's logic.
fn allowed(name: &Name, service: &model::intent::Service, slot_nodes: &[SlotNode], command: &Command) -> Check {
    let runs = |slot: u32| {
        let place = slot_nodes.iter().find(|p| p.slot == slot && !p.leaving);
        let seen = place.filter(|p| p.alive).and_then(|p| p.seen.as_ref());
        seen.is_some_and(|s| s.ready && s.generation == service.template(slot).1)
    };
    match command {
        Command::Advance { slots, .. } if !slots.is_empty() => {
            let rollout = service.rollout.as_ref();
            let new = slot_nodes.iter().filter(|p| !p.leaving);
            let mut new = new.filter(|p| rollout.is_some_and(|r| !r.is_pending(p.slot)));
            match new.find(|p| !runs(p.slot)) {
                Some(p) => broken(
                    10,
                    format!(
                        "slots of {name} are replaced while {} of the last ones is not ready",
                        p.slot
                    ),
                ),
                None => Ok(()),
            }
        }
        Command::Release { slots, node, .. }
            if service.spec.has_fixed_ips() || service.spec.stop_when_cut_off_ms.is_some() =>
        {
            let is_released = |p: &&SlotNode| p.leaving && p.node == *node && slots.contains(p.slot);
            match slot_nodes
                .iter()
                .filter(is_released)
                .find(|p| p.seen.as_ref().is_some_and(|seen| seen.ready) && !runs(p.slot))
            {
                Some(p) => broken(
                    10,
                    format!("slot {} of {name} is released while it runs on {node}", p.slot),
                ),
                None => Ok(()),
            }
        }
        Command::Release { slots, node, .. } => match slots.iter().find(|s| !runs(*s)) {
            Some(slot) => broken(
                10,
                format!("slot {slot} of {name} ends on {node} and is ready nowhere else"),
            ),
            None => Ok(()),
        },
        _ => Ok(()),
    }
}
