//! Deploys a stack file with the calls that `netctl stack deploy` or `docker stack deploy` would make.
//!
//! netctl's own refusals are left out. The leader and the nodes must protect the data without them.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use cluster::{state::Command, volumes};
use model::{
    Name, STACK_LABEL, ServiceSpec,
    handover::{self, Deployment},
    intent::Service,
    spec::Behaviour,
};
use netd_swarm::service::{translate, translate_update};
use serde_json::Value;
use stack_edits::{Mode, Program, Role, StackFile};

use super::World;
use crate::{
    disk::is_bind,
    history::{Client, NODES},
    node::product::volume_rounds::search_volumes,
};

impl World {
    /// Writes the file's services in a random order. The cluster may act between two calls.
    pub(crate) fn deploy(&mut self, stack: &str, file: &StackFile, client: Client, prune: bool) {
        let bodies = self.load_file(stack, file);
        for (name, deployed) in self.services_of(stack) {
            let is_global = deployed.spec.mode == model::spec::Mode::Global;
            // Both clients refuse a change of the mode, so the user removes that service first.
            let must_go = match bodies.get(&name) {
                Some(body) => body["Mode"]["Global"].is_object() != is_global,
                None => prune,
            };
            if must_go {
                self.remove_service(&name);
            }
        }

        let mut calls = Vec::from_iter(
            bodies
                .iter()
                .map(|(name, body)| (name.clone(), self.translate(name, body))),
        );
        self.rng.shuffle(&mut calls);
        let mut deployment = Deployment {
            siblings: self.services_of(stack),
            ..Deployment::default()
        };
        if client == Client::Netctl {
            deployment.in_file.extend(calls.clone());
        }

        for (name, mut spec) in calls {
            if client == Client::Docker {
                deployment.siblings = self.services_of(stack);
                deployment.siblings.remove(&name);
            }
            deployment.annotate(
                &name,
                &mut spec,
                self.intent().services.get(&name).map(|stored| &stored.spec),
            );
            self.write_service(&name, spec.clone());

            if client == Client::Docker {
                for (earlier, earlier_spec) in &mut deployment.in_file {
                    if handover::confirm(earlier_spec, &name, &spec) {
                        self.write_service(earlier, earlier_spec.clone());
                    }
                }
                deployment.in_file.insert(name, spec);
            }
            let pause = *self.rng.pick(&[0, 0, 1, 4]);
            self.pass_seconds(pause);
        }
    }

    /// Creates the stack's network, and returns the request for each service.
    fn load_file(&mut self, stack: &str, file: &StackFile) -> BTreeMap<Name, Value> {
        let yaml = file.to_yaml("/srv", choose_program);
        let loaded = netd_compose::StackFile::parse(&[yaml], Path::new("/"), &Default::default());
        let requests = loaded
            .and_then(|loaded| loaded.requests(stack))
            .expect("the file is valid");

        for network in &requests.networks {
            self.propose(Command::CreateNetwork {
                name: name_in(network),
                spec: Default::default(),
                avoid: Vec::new(),
            });
        }
        requests
            .services
            .into_iter()
            .map(|body| (name_in(&body), body))
            .collect()
    }

    fn translate(&self, name: &Name, body: &Value) -> ServiceSpec {
        if let Some(stored) = self.intent().services.get(name) {
            return translate_update(body, stored).expect("the update is valid");
        }

        let (_, mut spec, _) = translate(body).expect("the service is valid");
        spec.behaviour = Some(Behaviour::Swarm);
        spec
    }

    pub(crate) fn services_of(&self, stack: &str) -> BTreeMap<Name, Service> {
        let intent = self.intent();
        let of_stack = intent
            .services
            .iter()
            .filter(|(_, service)| service.spec.labels[STACK_LABEL] == stack);
        of_stack
            .map(|(name, service)| (name.clone(), service.clone()))
            .collect()
    }

    pub(crate) fn write_service(&mut self, name: &Name, spec: ServiceSpec) {
        self.oracle.note_disturbance();
        self.search_added_volumes(name, &spec);

        let name = name.clone();
        let command = match self.intent().services.get(&name) {
            Some(stored) => Command::ReplaceService {
                name,
                spec,
                seen: stored.changed,
            },
            None => {
                self.oracle.note_creation(&name);
                Command::CreateService { name, spec }
            }
        };
        self.commit(command).expect("the log accepts the service");
    }

    /// Records which nodes have the volumes that `spec` adds, as the leader does before it commits a service.
    fn search_added_volumes(&mut self, name: &Name, spec: &ServiceSpec) {
        let intent = self.intent();
        let mut added = BTreeSet::from_iter(spec.run().mounts.iter().map(|mount| mount.source.clone()));
        let known = intent
            .services
            .get(name)
            .map_or(&[][..], |stored| &stored.spec.run().mounts);
        added.retain(|source| !is_bind(source) && known.iter().all(|mount| mount.source != *source));
        if added.is_empty() || !volumes::is_tracked(&intent, name, spec) {
            return;
        }

        for id in NODES {
            if self.nodes[&id].is_reachable() {
                for change in search_volumes(&intent, &self.nodes[&id], &added) {
                    self.propose(Command::Volumes(change));
                }
            }
        }
    }

    pub(crate) fn remove_service(&mut self, name: &Name) {
        if !self.intent().services.contains_key(name) {
            return;
        }
        self.propose(Command::RemoveService { name: name.clone() });
        self.oracle.note_removal(name);
    }
}

fn name_in(body: &Value) -> Name {
    body["Name"]
        .as_str()
        .and_then(|name| name.parse().ok())
        .expect("the request has a valid name")
}

fn choose_program(service: &stack_edits::Service) -> Program {
    let program = match service.role {
        Role::Database if service.exposes_port => "postgres",
        Role::Database => "store",
        Role::Web | Role::Worker => "shop",
        Role::Sidecar => "proxy",
        Role::Backup | Role::Import => "archiver",
    };
    // The oracle reads these labels of the container. No rule for data does.
    let labels = format!(
        "labels: {{dataset: '{}', global: '{}'}}",
        service.dataset,
        service.mode == Mode::Global
    );
    Program {
        image: format!("vendor{}/{program}:{}", service.repository, service.tag),
        command: Vec::new(),
        extra_lines: vec![labels],
    }
}
