//! Holds commands to their exit codes: at once, and while a netd is stopped.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use rand::seq::SliceRandom;

use super::Checker;
use super::judge::judge;
use super::mismatch::{Mismatch, Symptom};
use crate::plan::SERVICES;
use crate::plan::commands::Step;
use crate::plan::probes::{self, Case, client_service, server_service};
use crate::rig::AgentId;
use crate::spec::{Cluster, Egress, Exit, Name, Probe, Promises, Service, ServiceId};

/// The probes that are sent after a command: those that it forbids, and those that were forbidden before.
const NEWLY_FORBIDDEN: usize = 150;
const STILL_FORBIDDEN: usize = 50;
/// The probes that must still pass after a change, while a netd is stopped.
const STILL_SERVED: usize = 100;

/// No rule names this service.
const STRANGER: ServiceId = ServiceId(SERVICES);
/// netd gives out the address of an endpoint again after a minute.
const QUARANTINE: Duration = Duration::from_secs(65);

/// The time since the cluster was last at rest.
pub(super) struct Unrest {
    pub(super) promises: Promises,
    /// The agents from before. The model knows neither node nor address of a newer task.
    known_agents: BTreeSet<AgentId>,
}

impl Checker {
    pub(super) fn leave_rest(&mut self) -> Unrest {
        Unrest {
            promises: Promises::new(self.rig.model.clone()),
            known_agents: self.rig.living_agents(),
        }
    }

    /// Chooses probes that a command for `cluster` will forbid. Call it before the command, so that they can be sent
    /// as soon as the command has ended.
    pub(super) fn choose_forbidden(&mut self, unrest: &Unrest, cluster: &Cluster) -> Vec<Case> {
        let mut promises = unrest.promises.clone();
        promises.record(cluster, Exit::Done);

        let mut newly = Vec::new();
        let mut still = Vec::new();
        for probe in probes::all(promises.latest(), &mut self.random) {
            let Some(prediction) = promises.limit(&probe) else {
                continue;
            };
            let list = if promises.is_unaffected(&probe) {
                &mut still
            } else {
                &mut newly
            };
            list.push(Case { probe, prediction });
        }

        still.shuffle(&mut self.random);
        still.truncate(20 * STILL_FORBIDDEN);
        [self.select(newly, NEWLY_FORBIDDEN), self.select(still, STILL_FORBIDDEN)].concat()
    }

    /// Sends the probes of [`Checker::choose_forbidden`] once. None may pass without an excuse.
    pub(super) fn check_forbidden(&mut self, unrest: &Unrest, cases: &[Case]) -> Result<Vec<Mismatch>> {
        let mut mismatches = Vec::new();
        for (case, observed) in cases.iter().zip(self.rig.round().probe(cases)?) {
            let mut agents = observed.heard.iter().map(|heard| heard.agent).chain(observed.client);
            if !agents.all(|agent| unrest.known_agents.contains(&agent)) {
                self.totals.unjudged_probes += 1;
                continue;
            }

            self.totals.probes_after_commands += 1;
            if judge(&case.prediction.outcome, &observed).is_none() {
                continue;
            }

            let heard = observed.heard.first().map(|heard| (heard.server, heard.source));
            if unrest.promises.excuses(&case.probe, heard) {
                self.totals.passed_stopped_node += 1;
            } else {
                let model = unrest.promises.at_rest();
                mismatches.push(Mismatch::of_case(model, case, Symptom::LeakAfterCommand, &observed));
            }
        }
        Ok(mismatches)
    }

    /// Runs the commands of one operation while a netd is stopped.
    pub(super) fn change_while_stopped(&mut self, unrest: &mut Unrest, steps: &[Step]) -> Result<Vec<Mismatch>> {
        for step in steps {
            let forbidden = self.choose_forbidden(unrest, &step.cluster);
            let exit = self.rig.act(&step.action, |_| Ok(()))?;
            println!("    {}: {exit:?}", step.action);
            self.totals.exits_while_stopped.push(exit);

            unrest.promises.record(&step.cluster, exit);
            self.rig.model = unrest.promises.latest().clone();
            let mismatches = self.check_forbidden(unrest, &forbidden)?;
            if !mismatches.is_empty() {
                return Ok(mismatches);
            }
        }

        let served = self.candidates(5 * STILL_SERVED, |_, probe| must_still_pass(&unrest.promises, probe));
        let served = self.select(served, STILL_SERVED);
        self.check_packets(&served)
    }

    /// If the stopped node trusts an address of the service `removed`, starts a task that could get this address.
    /// That task must reach no more than any stranger.
    pub(super) fn check_successor(&mut self, unrest: &Unrest, removed: ServiceId) -> Result<Vec<Mismatch>> {
        let at_rest = unrest.promises.at_rest();
        let Some(node) = unrest.promises.nodes_with_trusted_addresses(removed).pop() else {
            return Ok(Vec::new());
        };
        let former = &at_rest.cluster.services[&removed];
        let successor = Service {
            networks: former.networks.clone(),
            listeners: former.listeners.clone(),
            // The node may have other free addresses, which it gives out first.
            replicas: 4,
            nodes: [node].into(),
            ..Service::default()
        };

        println!("    waiting {QUARANTINE:?} for the addresses of {removed}");
        std::thread::sleep(QUARANTINE);
        self.rig.with_service(STRANGER, successor.clone(), |rig| {
            // The stopped node judges by the rules that it had, so only their denials count.
            let mut frozen = rig.model.clone();
            frozen.cluster = at_rest.cluster.with_service(STRANGER, successor);

            let probes = probes::all(&frozen, &mut self.random).into_iter();
            let own = probes
                .filter(|probe| client_service(probe) == Some(STRANGER) && frozen.is_denied_by_stopped_node(probe));
            let cases = Vec::from_iter(own.map(|probe| Case::new(&frozen, probe)));
            self.totals.probes_after_commands += cases.len();

            let observed = cases.iter().zip(rig.round().probe(&cases)?);
            let passed = observed.filter(|(_, seen)| !seen.heard.is_empty());
            Ok(passed
                .map(|(case, seen)| Mismatch::of_case(&frozen, case, Symptom::InheritedRights, &seen))
                .collect())
        })
    }
}

/// Whether a probe passed before the netd stopped, and no change since concerns it.
fn must_still_pass(promises: &Promises, probe: &Probe) -> bool {
    let model = promises.latest();
    let passes = match probe {
        Probe::Connection(_) => model.predict(probe).outcome.is_answered(),
        Probe::Lookup(lookup) => lookup.name == Name::Foreign,
        Probe::Multicast(_) => false,
    };
    if !passes || promises.calls_floating_address(probe) {
        return false;
    }

    // A change may replace the tasks of its service, and make a floating address leave the stopped node.
    let client = client_service(probe);
    let keeps_way_out = client.is_none_or(|id| match model.cluster.services[&id].egress {
        Egress::Node => true,
        Egress::Addresses(addresses) => addresses
            .iter()
            .all(|address| !model.cluster.floating.contains(&address)),
        Egress::Gateway(_) => false,
    });
    let mut services = client.into_iter().chain(server_service(model, probe));
    keeps_way_out && services.all(|id| !promises.has_changed(id)) && promises.is_unaffected(probe)
}
