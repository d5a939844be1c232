//! Compares a swarm with the netd cluster, and orders the steps that are left. It does no I/O.
//!
//! A plan first creates networks and configs (`resources`), then a copy of each service (`service`). In the
//! *hand-over*, the copies take the published ports and the originals stop. Two services are *peers* if
//! they share a network. The clusters' networks are not connected, so peers have to move together.

mod inputs;
mod resources;
mod service;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use model::{ApiError, Code};
use netd_util::shell::Word;
use serde_json::Value;

use self::{inputs::Inputs, service::Move};
pub(super) use self::{
    inputs::{Choices, Cluster},
    service::ORIGIN,
};
use super::{
    source::{Original, Swarm, json_items},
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
        let inputs = Inputs {
            swarm,
            cluster,
            choices,
        };
        let mut plan = Plan::default();
        resources::note_node_differences(inputs, &mut plan.notes);

        let chosen = plan.choose_services(inputs);
        let blocked = plan.add_resources(inputs, &chosen);
        let mut moves = plan.plan_moves(inputs, &chosen);
        moves.retain(|planned| !blocked.contains(&planned.original.name));

        plan.label_nodes(inputs, &moves);
        plan.create_copies(inputs, &moves);
        if choices.hand_over {
            plan.hand_over(choices, &moves);
        }
        Ok(plan)
    }

    /// The services to import. Those without ports come first, since the others tend to call them.
    fn choose_services<'a>(&mut self, Inputs { swarm, choices, .. }: Inputs<'a>) -> Vec<&'a Original> {
        let is_named = |service: &&Original| choices.names.is_empty() || service.is_among(&choices.names);
        let (mut chosen, others): (Vec<_>, Vec<_>) = swarm.services.iter().partition(is_named);
        chosen.sort_by_key(|service| (!service.ports.is_empty(), &service.name));

        let unnamed_jobs = chosen.extract_if(.., |service| service.is_job && !choices.names.contains(&service.name));
        for Original { name, .. } in unnamed_jobs {
            self.notes.push(format!(
                "{name}: left out, since this job would run again; try: netctl import swarm {name}",
                name = Word(&name)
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

    /// Plans the networks, configs and secrets. Returns the names of the services that would lack one.
    fn add_resources(&mut self, inputs: Inputs, chosen: &[&Original]) -> BTreeSet<String> {
        // A resource without users is imported only with the whole swarm.
        let imports_all = inputs.choices.names.is_empty();
        let mut blocked = BTreeSet::new();
        let mut warnings = Vec::new();

        for network in &inputs.swarm.networks {
            let users = names_where(chosen, &|service| service.is_on(&network["Id"]));
            if imports_all || !users.is_empty() {
                self.add_resource(
                    resources::plan_network(inputs, network, &mut warnings),
                    users,
                    &mut blocked,
                );
            }
        }
        for config in &inputs.swarm.configs {
            let users = names_where(chosen, &|service| uses_file(service, "Config", config));
            if imports_all || !users.is_empty() {
                self.add_resource(resources::plan_config(inputs, &config["Spec"]), users, &mut blocked);
            }
        }
        for secret in &inputs.swarm.secrets {
            let users = names_where(chosen, &|service| uses_file(service, "Secret", secret));
            if imports_all || !users.is_empty() {
                self.add_resource(resources::check_secret(inputs, &secret["Spec"]), users, &mut blocked);
            }
        }

        self.notes.extend(warnings);
        blocked
    }

    /// Adds the step for one resource. If it cannot be imported, blocks its `users`.
    fn add_resource(&mut self, step: Result<Option<Step>, String>, users: Vec<String>, blocked: &mut BTreeSet<String>) {
        match step {
            Ok(step) => self.steps.extend(step),
            Err(why) if users.is_empty() => self.notes.push(why),
            Err(why) => {
                self.blocked.push(format!("{}: {why}", users.join(", ")));
                blocked.extend(users);
            }
        }
    }

    /// Plans the move of each chosen service that has not moved completely.
    fn plan_moves<'a>(&mut self, inputs: Inputs<'a>, chosen: &[&'a Original]) -> Vec<Move<'a>> {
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

        // Finished peers stay in the plan, because an interruption may have skipped the wait for them.
        moves.retain(|planned| {
            !planned.is_finished() || unfinished.iter().any(|peer| peer.is_peer_of(planned.original))
        });
        moves
    }

    /// Copies the swarm's node labels, and marks the nodes to which a service is pinned.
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
                self.steps.push(Step::LabelNode {
                    id: node.id,
                    hostname: node.hostname.clone(),
                    labels,
                });
            }
        }
    }

    /// Creates all copies before it waits for one, because any may need another to become ready.
    ///
    /// The copy of a service with `stop_first` gets no tasks before the hand-over, so it is not awaited here.
    fn create_copies(&mut self, inputs: Inputs, moves: &[Move]) {
        self.steps.extend(moves.iter().flat_map(Move::copy));

        // A copy whose peer does not run here yet may never become ready, so it gets a note instead of a wait.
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
                // The copy is unchanged, and takes over no port in this run.
                None => {}
            }
        }
    }

    /// Moves the traffic to the copies, and stops the originals in the reverse order of their import.
    ///
    /// An exclusive service (`stop_first`) must never run in both clusters, so its original stops first. The other
    /// originals stop last, after a time for their open connections.
    fn hand_over(&mut self, choices: &Choices, moves: &[Move]) {
        let (exclusive, concurrent): (Vec<_>, Vec<_>) = moves.iter().partition(|planned| planned.stop_first);

        // All stop before one starts, since they may share a volume.
        self.steps
            .extend(exclusive.iter().rev().filter_map(|planned| planned.stop_original()));
        self.steps
            .extend(exclusive.iter().flat_map(|planned| planned.start_with_trial_ports()));

        // Every copy must be ready before a port moves. `create_copies` has planned some of these waits already.
        for step in moves.iter().filter_map(Move::await_ready) {
            if !self.steps.contains(&step) {
                self.steps.push(step);
            }
        }

        self.steps.extend(moves.iter().flat_map(Move::take_ports));
        self.steps.extend(moves.iter().flat_map(Move::close_trial_ports));

        let may_have_clients = concurrent
            .iter()
            .any(|planned| !planned.original.ports.is_empty() && !planned.original.is_stopped);
        if may_have_clients {
            self.steps.push(Step::Drain(choices.drain));
        }
        self.steps
            .extend(concurrent.iter().rev().filter_map(|planned| planned.stop_original()));
    }
}

fn names_where(services: &[&Original], matches: &dyn Fn(&Original) -> bool) -> Vec<String> {
    services
        .iter()
        .filter(|service| matches(service))
        .map(|service| service.name.clone())
        .collect()
}

/// Whether a service refers to `file`. `kind` is `Secret` or `Config`, as in the keys of Docker's JSON.
fn uses_file(service: &Original, kind: &str, file: &Value) -> bool {
    let references = json_items(&service.container()[format!("{kind}s")]);
    references
        .iter()
        .any(|reference| reference[format!("{kind}ID")] == file["ID"])
}

/// Fails if the user has named a stack or service that the swarm lacks.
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
