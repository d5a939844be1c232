//! Fixed histories of one Compose project, in which something interrupts the leader's controller after a chosen write.

use std::{collections::BTreeMap, path::Path};

use model::{Name, ServiceSpec};
use netd_deployments::deploy::unmarked;
use serde_json::Value;

use crate::{
    history::{History, Settings},
    world::{ConvertedFile, Interruption, World},
};

const STACK: &str = "shop";

/// A cluster for the stack `shop`. Its commands return at once, and [`Shop::settle`] lets the leader carry them out.
pub struct Shop {
    world: World,
}

/// What a user finds after a deployment.
#[derive(Debug, Clone, PartialEq)]
pub struct Ending {
    /// For each deployment: why it has failed, or `None` after a success.
    pub results: Vec<Option<String>>,
    pub services: BTreeMap<Name, ServiceSpec>,
    /// The specifications to which `service rollback` returns.
    pub previous: BTreeMap<Name, ServiceSpec>,
    /// The specifications to which `stack rollback` returns.
    pub recorded: BTreeMap<Name, ServiceSpec>,
    /// The service of each process that has started, in their order.
    pub starts: Vec<Name>,
    /// How many entries the controller has written to the log.
    pub writes: u32,
}

impl Default for Shop {
    fn default() -> Shop {
        // Under `move`, no rule for data holds a service that gets another volume.
        let mut world = World::new(&History {
            settings: Settings::Move,
            ..History::generate(0)
        });
        world.trace = Some(Vec::new());
        Shop { world }
    }
}

impl Shop {
    /// Submits `file`, the output of `docker compose config`, with `--prune`.
    pub fn deploy(&mut self, file: &Value) {
        self.world.submit_file(&convert(file));
    }

    pub fn roll_back(&mut self) {
        self.world.submit(STACK, None);
    }

    /// Gives a service an allow list that no file has.
    pub fn allow_only(&mut self, service: &Name, subnet: &str) {
        let mut spec = self.world.intent().services[service].spec.clone();
        spec.allow_from.insert(subnet.parse().expect("a valid subnet"));
        self.world.write_service(service, spec);
    }

    /// The next leader's controller begins `seconds` later.
    pub fn kill_leader_after(&mut self, writes: u32, seconds: u64) {
        self.world.interrupt_after(writes, Interruption::KillLeader(seconds));
    }

    pub fn deploy_after(&mut self, writes: u32, file: &Value) {
        self.world.interrupt_after(writes, Interruption::Submit(convert(file)));
    }

    /// Returns what has happened since the last call. Panics with all events if that violates an invariant.
    pub fn settle(&mut self) -> Ending {
        self.world.settle();
        assert_eq!(self.world.oracle.violation, None, "{}", self.events());

        // The values of annotations may be revisions of the log.
        let comparable = |name: &Name, spec: &ServiceSpec| {
            let mut spec = unmarked(spec);
            spec.annotations.values_mut().for_each(String::clear);
            (name.clone(), spec)
        };
        let services = self.world.services_of(STACK);
        let record = self.world.read_record(STACK).services;
        let previous = services
            .iter()
            .filter_map(|(name, service)| Some(comparable(name, service.previous.as_ref()?)));
        let recorded = record
            .iter()
            .filter_map(|(name, change)| Some(comparable(name, change.before.as_ref()?)));
        Ending {
            results: std::mem::take(&mut self.world.deployments.results),
            services: BTreeMap::from_iter(services.iter().map(|(name, service)| comparable(name, &service.spec))),
            previous: previous.collect(),
            recorded: recorded.collect(),
            starts: std::mem::take(&mut self.world.starts),
            writes: std::mem::take(&mut self.world.deployments.writes),
        }
    }

    pub fn events(&self) -> String {
        self.world.trace.as_deref().unwrap_or_default().join("\n")
    }
}

fn convert(file: &Value) -> ConvertedFile {
    let project = netd_compose::Project::parse(&file.to_string());
    let conversion = project.and_then(|project| project.convert(STACK, Path::new("/shop"), &Default::default()));
    ConvertedFile {
        stack: STACK.to_owned(),
        conversion: conversion.expect("the file is valid").into(),
        prune: true,
    }
}
