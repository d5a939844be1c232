//! One reconciler pass: observe, plan, apply, report.
//!
//! [`KernelHandles::pass`] reads the host, runs the [`stages`](super::stages), and completes their outcome. `pass_loop`
//! decides when to call it.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Instant};

use cluster::port_set::PortSet;
use kernel::Extent;
use model::{
    EndpointId, Intent, Map,
    problem::{Cause, Explain, Problem},
};
use netd_agent::{
    datapath::DatapathInputs,
    endpoints::Endpoint,
    host::{self, Host},
};
use netd_gossip::facts::Facts;
use overlay::TunnelKind;

use super::{DatapathHandles, KernelHandles, stages::STAGES};
use crate::{
    collisions, desired::HostFacts, error::KernelError, index_owners::IndexOwners, outcome::PassOutcome,
    pass_inputs::PassInputs, stage::run_stages,
};

impl KernelHandles {
    /// Stands in for a pass if only other nodes' endpoints have changed since the last one. Returns the number of
    /// writes, or `None` if a pass is needed after all.
    pub fn follow_backends(&mut self, intent: &Arc<Intent>, facts: &Arc<Facts>) -> Option<u64> {
        let parts = &mut self.parts;
        let mut outcome = PassOutcome::default();
        let is_done = match &mut parts.datapath {
            DatapathHandles::Ebpf(ebpf) => ebpf.follow_backends(intent, facts, &mut outcome),
            DatapathHandles::Ipvs(ipvs) => ipvs.follow_backends(intent, facts, &mut outcome),
        };
        parts.datapath.report_changed_ports(&mut parts.conntrack);
        if is_done {
            parts.conntrack.note_rows(intent, facts);
        }
        let policy_writes = parts.guards.follow_rows(facts)?;
        if is_done && let Some(groups) = parts.datapath.groups() {
            outcome.writes += parts.multicast.follow_rows(groups, intent, facts)?;
        }
        is_done.then_some(outcome.writes + policy_writes)
    }

    /// Runs one pass. Calls `publish_addresses` with this host's addresses before writing anything, so that subscribers
    /// learn of an address change without waiting for the firewall.
    pub fn pass(
        &mut self,
        inputs: &DatapathInputs,
        intent: &Arc<Intent>,
        facts: &Arc<Facts>,
        endpoints: &Map<EndpointId, Endpoint>,
        publish_addresses: &dyn Fn(&BTreeSet<IpAddr>),
    ) -> PassOutcome {
        let mut outcome = PassOutcome {
            index_owners: IndexOwners {
                intent: intent.clone(),
                endpoints: endpoints.clone(),
            },
            ..PassOutcome::default()
        };

        let vtep = inputs.addresses.borrow().source;
        let observed_host = match self.observe_host(vtep) {
            Ok(observed_host) => observed_host,
            Err(e) => {
                outcome.problems.push(e.explain());
                return self.complete_outcome(inputs, intent, endpoints, outcome);
            }
        };
        publish_addresses(&observed_host.addresses);
        outcome.addresses = Some(observed_host.addresses.clone());

        let has_address = observed_host.underlay.is_some();
        outcome.postponed_for = self.address_grace.hold_off(has_address, Instant::now());
        if outcome.postponed_for.is_some() {
            return outcome;
        }
        if !has_address {
            outcome.problems.push(describe_missing_address(vtep));
        }

        let mut pass = PassInputs {
            inputs,
            intent,
            facts,
            endpoints,
            extent: if inputs.only_add {
                Extent::Additions
            } else {
                Extent::All
            },
            host: HostFacts::new(inputs.me, self.chosen.datapath, intent, vtep, &observed_host),
            observed_host,
            sysctl_restore: &mut self.sysctl_restore,
            namespaces: &mut self.namespaces,
            task_namespaces: &mut self.task_namespaces,
            reserved_ports: PortSet::default(),
            is_datapath_applied: false,
        };
        run_stages(STAGES, &mut self.parts, &mut pass, &mut outcome);
        self.complete_outcome(inputs, intent, endpoints, outcome)
    }

    /// Reads the host's devices and addresses, unless they are cached for this tunnel address.
    fn observe_host(&mut self, vtep: IpAddr) -> Result<Host, KernelError> {
        if let Some((address, cached)) = self.host.applied()
            && *address == vtep
        {
            return Ok(cached.clone());
        }
        let observed = host::read_host(&mut self.parts.rtnl, vtep)?;
        self.host.store((vtep, observed.clone()), Extent::All);
        Ok(observed)
    }

    /// Adds what the status must show however far the stages have come.
    fn complete_outcome(
        &mut self,
        inputs: &DatapathInputs,
        intent: &Intent,
        endpoints: &Map<EndpointId, Endpoint>,
        mut outcome: PassOutcome,
    ) -> PassOutcome {
        self.task_namespaces.report_impairments(intent, endpoints, &mut outcome);
        self.report_collisions(
            &inputs.config,
            intent,
            collisions::READ_INTERVAL,
            &mut outcome.lasting_problems,
        );
        outcome.bypassed = self.parts.foreign_chains.port_guards().to_vec();

        let mut tunnel = TunnelKind::Plain;
        if let Some(status) = &mut outcome.encryption {
            status.report.pass_problem = outcome.problems.first().cloned();
            tunnel = TunnelKind::sending_in(status.report.phase);
        }
        outcome.locations = match &self.parts.datapath {
            DatapathHandles::Ebpf(ebpf) => ebpf.locations(intent, tunnel),
            DatapathHandles::Ipvs(ipvs) => ipvs.locations(tunnel),
        };
        outcome
    }
}

fn describe_missing_address(vtep: IpAddr) -> Problem {
    Problem::new(
        format!("no device of this host holds the data-path address {vtep}"),
        "restore it, or name one of this host's: netctl cluster advertise ADDR",
    )
    .caused_by(Cause::NodeAddress)
}
