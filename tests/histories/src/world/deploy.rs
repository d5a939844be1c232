//! Deploys a stack file as each client does. netctl submits it, and the others write its services one by one.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    rc::Rc,
};

use cluster::{
    state::{Command, CommandRefusal},
    volumes,
};
use model::{
    Name, NetworkSpec, STACK_LABEL, ServiceSpec,
    api::{Dependency, PreStartStep, StackService, StackSpec},
    handover::{self, Deployment},
    intent::Service,
    spec::Behaviour,
};
use netd_compose::{Condition, Conversion};
use netd_swarm::{
    network,
    service::{translate, translate_update},
};
use serde_json::Value;
use stack_edits::{Mode, Program, Role, StackFile};

use super::World;
use crate::{
    disk::is_bind,
    history::{Client, NODES},
    node::product::volume_rounds::search_volumes,
};

/// A file that netctl is about to deploy.
#[derive(Clone)]
pub(crate) struct ConvertedFile {
    pub(crate) stack: String,
    pub(crate) conversion: Rc<Conversion>,
    pub(crate) prune: bool,
}

impl World {
    /// Submits the file, or writes its services in a random order. The cluster may act between two calls.
    pub(crate) fn deploy(&mut self, stack: &str, file: &StackFile, client: Client, prune: bool) {
        let conversion = convert(stack, file);
        let requests = &conversion.requests;
        let bodies = BTreeMap::from_iter(requests.services.iter().map(|body| (name_in(body), body)));
        if client != Client::Netctl {
            self.finish_deployments();
            for network in &requests.networks {
                self.create_network(network);
            }
        }

        for (name, deployed) in self.services_of(stack) {
            let is_global = deployed.spec.mode == model::spec::Mode::Global;
            // All clients refuse a change of the mode, so the user removes that service first.
            let must_go = match bodies.get(&name) {
                Some(body) => body["Mode"]["Global"].is_object() != is_global,
                None => prune && client != Client::Netctl,
            };
            if must_go {
                self.remove_service(&name);
            }
        }

        if client == Client::Netctl {
            return self.submit_file(&ConvertedFile {
                stack: stack.to_owned(),
                conversion: conversion.into(),
                prune,
            });
        }

        let mut calls = Vec::from_iter(
            bodies
                .iter()
                .map(|(name, body)| (name.clone(), translate_for(body, self.intent().services.get(name)))),
        );
        self.rng.shuffle(&mut calls);
        let mut deployment = Deployment {
            siblings: self.services_of(stack),
            ..Deployment::default()
        };
        if client == Client::PreviousNetctl {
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

    fn create_network(&mut self, body: &Value) {
        let (name, spec) = translate_network(body);
        let avoid = Vec::new();
        self.propose(Command::CreateNetwork { name, spec, avoid }.annotated(BTreeMap::new()));
    }

    /// Derives netctl's request from the services as they are now, and submits it.
    pub(crate) fn submit_file(&mut self, file: &ConvertedFile) {
        let Conversion {
            requests,
            hooks,
            dependencies,
            ..
        } = &*file.conversion;
        let mut request = StackSpec {
            networks: requests.networks.iter().map(translate_network).collect(),
            prune: file.prune,
            ..StackSpec::default()
        };

        let intent = self.intent();
        for body in &requests.services {
            let name = name_in(body);
            let mut shown = intent.services.get(&name).cloned();
            shown.iter_mut().for_each(|stored| stored.spec.unmark());
            let mut service = StackService {
                spec: translate_for(body, shown.as_ref()),
                seen: Some(shown.map_or(0, |stored| stored.changed)),
                ..StackService::default()
            };
            for hook in hooks.get(name.as_str()).into_iter().flatten() {
                let job = hook.job(body);
                let (name, spec) = (name_in(&job), translate_for(&job, None));
                service.pre_start.push(PreStartStep { name, spec });
            }
            for dependency in dependencies
                .iter()
                .filter(|dependency| dependency.service == name.as_str())
            {
                let how = Dependency {
                    ready: dependency.condition != Condition::Started,
                    optional: !dependency.required,
                    restart: dependency.restart,
                };
                service
                    .depends_on
                    .insert(dependency.on.parse().expect("a valid name"), how);
            }
            request.services.insert(name, service);
        }
        self.submit(&file.stack, Some(request));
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
        let name = name.clone();
        let command = match self.intent().services.get(&name) {
            Some(stored) => Command::ReplaceService {
                name,
                spec,
                seen: stored.changed,
            },
            None => Command::CreateService { name, spec },
        };
        self.commit_change(command).expect("the log accepts the service");
    }

    /// Commits a command of a deployment, and tells the oracle of it.
    pub(super) fn commit_change(&mut self, command: Command) -> Result<(), CommandRefusal> {
        if let Command::CreateService { name, spec } | Command::ReplaceService { name, spec, .. } = &command {
            self.oracle.note_disturbance();
            self.search_added_volumes(name, spec);
        }
        match &command {
            Command::CreateService { name, .. } => self.oracle.note_creation(name),
            Command::RemoveService { name } => {
                self.remove_service(name);
                return Ok(());
            }
            _ => {}
        }
        self.commit(command)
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

fn convert(stack: &str, file: &StackFile) -> Conversion {
    let yaml = file.to_yaml("/srv", choose_program);
    let loaded = netd_compose::StackFile::parse(&[yaml], Path::new("/"), &Default::default());
    let requests = loaded.and_then(|loaded| loaded.requests(stack));
    Conversion {
        requests: requests.expect("the file is valid"),
        dependencies: Vec::new(),
        hooks: BTreeMap::new(),
        origin: None,
        notes: Vec::new(),
    }
}

fn translate_for(body: &Value, stored: Option<&Service>) -> ServiceSpec {
    if let Some(stored) = stored {
        return translate_update(body, stored).expect("the update is valid");
    }

    let (_, mut spec, _) = translate(body).expect("the service is valid");
    spec.behaviour = Some(Behaviour::Swarm);
    spec
}

fn translate_network(body: &Value) -> (Name, NetworkSpec) {
    let created = network::from_docker(body).expect("the network is valid");
    (created.name, created.spec)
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
