//! Compares a swarm with the cluster, and orders the steps that are left. Pure.

mod inputs;
mod resources;
mod service;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use model::{ApiError, Code};
use serde_json::Value;

use self::{inputs::Inputs, service::Move};
pub(super) use self::{
    inputs::{Choices, Cluster},
    service::ORIGIN,
};
use super::{
    source::{Original, Swarm, items},
    step::Step,
};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    pub(super) notes: Vec<String>,
    /// Why services cannot be imported yet.
    pub(super) blocked: Vec<String>,
}

impl Plan {
    pub(super) fn new(swarm: &Swarm, cluster: &Cluster, choices: &Choices) -> Result<Plan, ApiError> {
        check_names(swarm, choices)?;
        let (inputs, mut plan) = (
            Inputs {
                swarm,
                cluster,
                choices,
            },
            Plan::default(),
        );
        resources::node_notes(inputs, &mut plan.notes);
        let chosen = plan.choose(inputs);
        let blocked = plan.add_resources(inputs, &chosen);
        let mut moves = plan.moves(inputs, &chosen);
        moves.retain(|planned| !blocked.contains(&planned.original.name));
        plan.label_nodes(inputs, &moves);
        plan.copy(inputs, &moves);
        if choices.hand_over {
            plan.hand_over(choices, &moves);
        }
        Ok(plan)
    }

    /// The services to import. Those without ports come first, since the others tend to call them.
    fn choose<'a>(&mut self, Inputs { swarm, choices, .. }: Inputs<'a>) -> Vec<&'a Original> {
        let is_named = |service: &&Original| choices.names.is_empty() || service.is_among(&choices.names);
        let (mut chosen, others): (Vec<_>, Vec<_>) = swarm.services.iter().partition(is_named);
        chosen.sort_by_key(|service| (!service.ports.is_empty(), &service.name));
        for Original { name, .. } in
            chosen.extract_if(.., |service| service.is_job && !choices.names.contains(&service.name))
        {
            self.notes.push(format!(
                "{name}: left out, since this job would run again; try: netctl import swarm {name}"
            ));
        }
        for other in others.iter().filter(|other| !other.is_stopped && !other.is_job) {
            if let Some(peer) = chosen.iter().find(|service| service.is_peer_of(other)) {
                self.notes.push(format!(
                    "{}: stays in the swarm, cut off from the copy of {}",
                    other.name, peer.name
                ));
            }
        }
        chosen
    }

    /// Returns the names of the services that lack a resource.
    fn add_resources(&mut self, inputs: Inputs, chosen: &[&Original]) -> BTreeSet<String> {
        let (mut blocked, mut warnings) = (BTreeSet::new(), Vec::new());
        let mut add = |uses: &dyn Fn(&Original) -> bool, step: &mut dyn FnMut() -> Result<Option<Step>, String>| {
            let users = chosen.iter().filter(|service| uses(service));
            let users: Vec<String> = users.map(|service| service.name.clone()).collect();
            if users.is_empty() && !inputs.choices.names.is_empty() {
                return;
            }
            match step() {
                Ok(step) => self.steps.extend(step),
                Err(why) if users.is_empty() => self.notes.push(why),
                Err(why) => {
                    self.blocked.push(format!("{}: {why}", users.join(", ")));
                    blocked.extend(users);
                }
            }
        };
        for network in &inputs.swarm.networks {
            add(&|service| service.is_on(&network["Id"]), &mut || {
                resources::network(inputs, network, &mut warnings)
            });
        }
        for config in &inputs.swarm.configs {
            add(&|service| has_file(service, "Config", config), &mut || {
                resources::config(inputs, &config["Spec"])
            });
        }
        for secret in &inputs.swarm.secrets {
            add(&|service| has_file(service, "Secret", secret), &mut || {
                resources::secret(inputs, &secret["Spec"])
            });
        }
        self.notes.extend(warnings);
        blocked
    }

    fn moves<'a>(&mut self, inputs: Inputs<'a>, chosen: &[&'a Original]) -> Vec<Move<'a>> {
        let mut moves = Vec::new();
        for original in chosen {
            match Move::new(inputs, original) {
                Ok(planned) => moves.extend(planned),
                Err(why) => self.blocked.push(format!("{}: {why}", original.name)),
            }
        }
        let mut unfinished = Vec::new();
        for Move { original, notes, .. } in moves.iter().filter(|planned| !planned.is_finished()) {
            self.notes
                .extend(notes.iter().map(|note| format!("{}: {note}", original.name)));
            unfinished.push(*original);
        }
        // An interruption may have skipped the wait for a service that the others need.
        moves.retain(|planned| {
            !planned.is_finished() || unfinished.iter().any(|peer| peer.is_peer_of(planned.original))
        });
        moves
    }

    fn label_nodes(&mut self, inputs: Inputs, moves: &[Move]) {
        for node in &inputs.cluster.nodes {
            let mut labels = resources::node_labels(inputs, node);
            for planned in moves.iter().filter(|planned| !planned.homes.is_empty()) {
                labels.insert(
                    planned.home_label(),
                    planned.homes.contains(&node.id).then(|| "true".to_owned()),
                );
            }
            labels.retain(|key, value| node.labels.get(key) != value.as_ref());
            if !labels.is_empty() {
                let (id, hostname) = (node.id, node.hostname.clone());
                self.steps.push(Step::LabelNode { id, hostname, labels });
            }
        }
    }

    /// Creates all copies before it waits for one, because any may need another to become ready.
    fn copy(&mut self, inputs: Inputs, moves: &[Move]) {
        self.steps.extend(moves.iter().flat_map(Move::copy));
        let runs_here = |service: &Original| match moves.iter().find(|planned| planned.original.id == service.id) {
            Some(planned) => !planned.stop_first,
            None => service.is_stopped || service.is_job,
        };
        let absent: Vec<_> = inputs
            .swarm
            .services
            .iter()
            .filter(|service| !runs_here(service))
            .collect();
        for planned in moves.iter().filter(|planned| !planned.stop_first) {
            match absent.iter().find(|peer| peer.is_peer_of(planned.original)) {
                Some(peer) => self.notes.push(format!(
                    "{}: its copy may fail until {} runs here",
                    planned.name, peer.name
                )),
                None if inputs.choices.hand_over || planned.start().is_some() => {
                    self.steps.extend(planned.await_ready())
                }
                None => {}
            }
        }
    }

    fn hand_over(&mut self, choices: &Choices, moves: &[Move]) {
        let (exclusive, doubled): (Vec<_>, Vec<_>) = moves.iter().partition(|planned| planned.stop_first);
        // All stop before one starts, since they may share a volume.
        self.steps
            .extend(exclusive.iter().rev().filter_map(|planned| planned.stop_original()));
        self.steps
            .extend(exclusive.iter().filter_map(|planned| planned.start()));
        for step in moves.iter().filter_map(Move::await_ready) {
            if !self.steps.contains(&step) {
                self.steps.push(step);
            }
        }
        self.steps.extend(moves.iter().flat_map(Move::take_ports));
        self.steps.extend(moves.iter().flat_map(Move::close_trial_ports));
        if doubled
            .iter()
            .any(|planned| !planned.original.ports.is_empty() && !planned.original.is_stopped)
        {
            self.steps.push(Step::Drain(choices.drain));
        }
        self.steps
            .extend(doubled.iter().rev().filter_map(|planned| planned.stop_original()));
    }
}

fn has_file(service: &Original, kind: &str, file: &Value) -> bool {
    let references = items(&service.container()[format!("{kind}s")]);
    references
        .iter()
        .any(|reference| reference[format!("{kind}ID")] == file["ID"])
}

fn check_names(swarm: &Swarm, choices: &Choices) -> Result<(), ApiError> {
    for name in choices.names.iter().chain(&choices.stop_first).chain(&choices.run_both) {
        if !swarm
            .services
            .iter()
            .any(|service| service.is_among(std::slice::from_ref(name)))
        {
            let message = format!("the swarm has no stack or service {name}");
            return Err(ApiError::new(Code::NotFound, message, "docker service ls"));
        }
    }
    Ok(())
}
