//! A real cluster in a lab, with an agent in every task and on every machine.

mod actions;
mod agents;
pub mod api;
mod leftovers;
mod machines;
mod rest;
mod round;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lab::{Host, Lab, eventually};
use serde_json::{Value, json};

use crate::plan::Action;
use crate::plan::commands::{self, Step};
pub use crate::spec::machines::MANAGER;
use crate::spec::{Cluster, Exit, Model, Node, Rule, Service, ServiceId};
pub use agents::AgentId;
use agents::Agents;
pub use round::{Heard, Observation, Round};

/// The longest time from the end of a command until the cluster is at rest.
const REST_LIMIT: Duration = Duration::from_secs(90);
const REST_POLL: Duration = Duration::from_millis(100);
const PAUSE_BETWEEN_ROUNDS: Duration = Duration::from_millis(20);

pub struct Rig {
    /// The cluster that has been asked for, and the placement from the last time that it was at rest.
    pub model: Model,
    agents: Agents,
    /// The entries of each node's BPF maps before the first network.
    empty_maps: BTreeMap<Node, leftovers::MapSizes>,
    lab: Lab,
}

impl Rig {
    /// Starts three nodes with an empty cluster. The variable `NETD_LAB_DATAPATH` chooses their data path.
    pub fn start() -> Result<Rig> {
        let lab = machines::create_lab()?;
        let agents = Agents::listen(&lab)?;
        machines::furnish(&lab)?;
        lab.form_cluster_with("").context("forming the cluster")?;

        let mut rig = Rig {
            model: Model {
                uses_ipvs: host(&lab, MANAGER).data_path()? == "ipvs",
                ..Model::default()
            },
            agents,
            empty_maps: BTreeMap::new(),
            lab,
        };
        rig.wait_for_rest()?;
        for node in Node::ALL {
            rig.empty_maps.insert(node, leftovers::map_sizes(rig.host(node))?);
        }
        Ok(rig)
    }

    pub fn host(&self, node: Node) -> &Host {
        host(&self.lab, node)
    }

    /// The latest warnings and errors in the daemons' logs.
    pub fn logged_warnings(&self) -> String {
        let logs = self.lab.tail(30);
        let is_shown = |line: &&str| {
            ["----", " WARN ", "ERROR", "Error", "panicked"]
                .iter()
                .any(|word| line.contains(word))
        };
        Vec::from_iter(logs.lines().filter(is_shown)).join("\n")
    }

    /// How to enter each machine from a shell.
    pub fn entrances(&self) -> Vec<(String, String)> {
        self.lab.entrances()
    }

    /// Removes all services and creates those of `cluster`, so that no flow or task of the former ones remains.
    pub fn rebuild(&mut self, cluster: &Cluster) -> Result<()> {
        if let Some(node) = self.model.stopped.take() {
            self.host(node).start_netd()?;
        }

        let emptied = Cluster {
            services: Default::default(),
            ..self.model.cluster.clone()
        };
        self.take_steps_quickly(&emptied)?;
        self.wait_for_rest()?;

        // Each command costs every node a pass, so all rules change in one request, while there are no tasks.
        let words = |rules: BTreeSet<Rule>| Vec::from_iter(rules.iter().map(commands::rule_words));
        let change = json!({
            "add": words(&cluster.rules - &emptied.rules),
            "remove": words(&emptied.rules - &cluster.rules),
        });
        if cluster.rules != emptied.rules {
            api::post::<Value>(self.host(MANAGER), "/v1/policy/rules", &change)?;
            self.model.cluster.rules = cluster.rules.clone();
        }

        self.take_steps_quickly(cluster)?;
        self.wait_for_rest()
    }

    fn take_steps_quickly(&mut self, to: &Cluster) -> Result<()> {
        for Step { mut action, cluster } in commands::steps(&self.model.cluster, to) {
            if let Action::Netctl(command) = &mut action {
                *command = command.replacen("service rm", "service rm --detach", 1);
                // On a guest's one slow CPU, a dozen tasks at once would exceed netd's time limit for an attach.
                if !is_in_guest() {
                    *command = command.replacen("service create", "service create --detach", 1);
                }
            }
            actions::run(&self.lab, &action, None)?;
            self.model.cluster = cluster;
        }
        Ok(())
    }

    /// Waits until the cluster is as the user has asked and `status` is clean, and reads the placement.
    ///
    /// That cannot happen while a netd is stopped. This function then returns at once, and the placement stays.
    pub fn wait_for_rest(&mut self) -> Result<()> {
        let start = Instant::now();
        while !self.has_come_to_rest(start)? {
            std::thread::sleep(REST_POLL);
        }
        Ok(())
    }

    /// Like [`Rig::wait_for_rest`], but checks only once. Fails if the time since `start` has run out.
    fn has_come_to_rest(&mut self, start: Instant) -> Result<bool> {
        self.agents.take_news();
        if self.model.stopped.is_some() {
            return Ok(true);
        }

        match rest::read_placement(&self.lab, &self.agents, &self.model.cluster) {
            Ok(placement) => {
                self.model.placement = placement;
                Ok(true)
            }
            Err(_) if start.elapsed() < REST_LIMIT => Ok(false),
            Err(error) => Err(error.context(format!("the cluster is not at rest after {REST_LIMIT:?}"))),
        }
    }

    /// Runs `action`, and calls `meanwhile` again and again until it has ended. The model keeps the former cluster.
    pub fn act(&mut self, action: &Action, mut meanwhile: impl FnMut(&mut Round<'_>) -> Result<()>) -> Result<Exit> {
        let exit = std::thread::scope(|scope| {
            let running = scope.spawn(|| actions::run(&self.lab, action, self.model.stopped));
            while !running.is_finished() {
                meanwhile(&mut Round::new(&mut self.agents, &self.model))?;
                std::thread::sleep(PAUSE_BETWEEN_ROUNDS);
            }
            running.join().map_err(|_| anyhow::anyhow!("the action has panicked"))?
        })?;

        match action {
            Action::StopDaemon(node, _) => self.model.stopped = Some(*node),
            Action::StartDaemon(_) => self.model.stopped = None,
            _ => {}
        }
        Ok(exit)
    }

    /// Calls `meanwhile` again and again, with the former model, until `cluster` is at rest.
    pub fn settle(&mut self, cluster: &Cluster, mut meanwhile: impl FnMut(&mut Round<'_>) -> Result<()>) -> Result<()> {
        let before = self.model.clone();
        self.model.cluster = cluster.clone();

        let start = Instant::now();
        while !self.has_come_to_rest(start)? {
            meanwhile(&mut Round::new(&mut self.agents, &before))?;
            std::thread::sleep(PAUSE_BETWEEN_ROUNDS);
        }
        Ok(())
    }

    /// Adds a service for the duration of `check`. The cluster need not be at rest.
    pub fn with_service<T>(
        &mut self,
        id: ServiceId,
        service: Service,
        check: impl FnOnce(&mut Rig) -> Result<T>,
    ) -> Result<T> {
        let before = self.model.clone();
        self.take_steps_quickly(&before.cluster.with_service(id, service))?;
        eventually(&format!("the tasks of {id}"), REST_LIMIT, || {
            self.agents.take_news();
            rest::read_new_service(&self.lab, &self.agents, &mut self.model, id).map(|()| true)
        })?;

        let result = check(self)?;
        self.take_steps_quickly(&before.cluster)?;
        self.model = before;
        Ok(result)
    }

    pub fn living_agents(&mut self) -> BTreeSet<AgentId> {
        self.agents.take_news();
        self.agents.living().map(|(id, _)| id).collect()
    }

    pub fn round(&mut self) -> Round<'_> {
        Round::new(&mut self.agents, &self.model)
    }

    /// Removes everything, and checks that no kernel keeps a trace of it.
    pub fn clear(&mut self) -> Result<()> {
        self.rebuild(&Cluster::default())?;
        for (node, empty_maps) in &self.empty_maps {
            leftovers::wait_until_none(self.host(*node), empty_maps)?;
        }
        Ok(())
    }
}

fn host(lab: &Lab, node: Node) -> &Host {
    &lab.nodes()[usize::from(node.0 - 1)]
}

fn is_in_guest() -> bool {
    std::env::var_os("NETD_LANE").is_some()
}
