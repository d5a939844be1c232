//! The objects of a full pass: sandboxes, devices and routes, and their entries in the flow program.

use std::collections::BTreeSet;

use kernel::{Extent, bpf::ipvs_flows::FlowProgram, netns::Netns};
use mesh::stale::EgressSources;
use model::{Vni, problem::Explain};
use overlay::{DesiredOverlay, ObservedSandbox, names};

use super::{Ipvs, SandboxHandles};
use crate::{
    desired, egress::forget_barred_datagrams, error::KernelError, held_overlay::HeldOverlay, outcome::PassOutcome,
    pass_inputs::PassInputs,
};

impl Ipvs {
    /// Reads and corrects all network objects. Returns the resulting overlay, and the networks whose sandbox exists.
    pub(super) fn apply_objects(
        &mut self,
        pass: &mut PassInputs<'_>,
        outcome: &mut PassOutcome,
    ) -> Result<(HeldOverlay, BTreeSet<Vni>), KernelError> {
        let extent = pass.extent;
        outcome.attached.clear();
        let desired = desired::desired_overlay(pass.intent, pass.facts, &pass.host, pass.endpoints);
        if extent == Extent::All {
            self.close_stale_sandboxes(&desired);
        }
        self.open_flow_program_if_needed(&desired)?;

        outcome.writes += self.guard_first_tasks(&desired, extent)?;
        // The program must answer ARP for a subnet before a task has its on-link route. That needs no device.
        outcome.writes += self.write_gateways(&desired, &Default::default(), Extent::Additions)?;
        let round = pass.apply_objects(self.overlay_kind().want(&desired), outcome)?;
        outcome.writes += self.write_gateways(&desired, &round.survey.observed, extent)?;
        if let Some(flows) = &mut self.flows {
            let shortcuts = overlay::ipvs::shortcuts(&desired, &round.survey.observed, &self.netns_dir);
            let written = match extent {
                Extent::All => flows.set_shortcuts(&shortcuts),
                Extent::Additions => flows.confirm_shortcuts(shortcuts),
            };
            match written {
                Ok(writes) => outcome.writes += writes as u64,
                Err(e) => outcome.problems.push(e.explain()),
            }
        }

        let sandboxes = &round.survey.observed.sandboxes;
        let observed_sandbox = |vni: Vni| match sandboxes.get(&names::sandbox(&self.netns_dir, vni)) {
            Some(ObservedSandbox::Ours(space)) => Some(space),
            _ => None,
        };
        for (id, endpoint) in &desired.endpoints {
            let veth = observed_sandbox(endpoint.vni).and_then(|sandbox| sandbox.links.get(&names::veth(id)));
            let has_problem = outcome.endpoints.contains_key(id);
            if let Some(link) = veth
                && !has_problem
            {
                outcome.attached.insert(id.clone(), link.index);
            }
        }

        let sandboxes_present = desired
            .networks
            .keys()
            .copied()
            .filter(|vni| observed_sandbox(*vni).is_some());
        let sandboxes_present = sandboxes_present.collect();
        Ok((
            HeldOverlay::new(desired, round.survey.observed, outcome.gone.clone()),
            sandboxes_present,
        ))
    }

    /// Writes the subnets and the gateways to the flow program, if that is loaded. Returns the number of writes.
    pub(super) fn write_gateways(
        &mut self,
        desired: &DesiredOverlay,
        devices: &overlay::ObservedObjects,
        extent: Extent,
    ) -> Result<u64, KernelError> {
        let Some(flows) = &mut self.flows else { return Ok(0) };
        let mut rows = overlay::ipvs::gateway_rows(desired, devices, &self.netns_dir);
        self.withheld.take_from(&mut rows, flows.gateways()?);
        Ok(match extent {
            Extent::All => flows.set_gateways(&rows)?,
            Extent::Additions => flows.add_gateways(&rows)?,
        })
    }

    /// Writes the rows that lead tasks to an egress address of this host. Returns the number of writes.
    ///
    /// `swept` has the sources with which this pass has compared conntrack, if it has.
    pub(crate) fn open_exits(&mut self, swept: Option<&EgressSources>) -> Result<u64, KernelError> {
        let Some(flows) = &mut self.flows else { return Ok(0) };
        let writes = flows.add_gateways(self.withheld.rows())?;
        self.withheld.clear();
        if let Some(sources) = swept {
            forget_barred_datagrams(&flows.datagrams, sources)?;
        }
        Ok(writes)
    }

    /// Loads the flow program once a device needs it.
    fn open_flow_program_if_needed(&mut self, desired: &DesiredOverlay) -> Result<(), KernelError> {
        let is_needed = !desired.endpoints.is_empty()
            || !desired.egress.remote_clients.is_empty()
            || desired.protection.stamping_device().is_some();
        if self.flows.is_none() && is_needed {
            self.flows = Some(FlowProgram::open(&self.pin_dir)?);
            // The new maps need all services, not only the changed ones.
            self.services.clear();
        }
        Ok(())
    }

    /// Installs the check of tasks' source addresses in sandboxes that are about to get their first task, before
    /// its veth exists. Returns the number of writes.
    fn guard_first_tasks(&mut self, desired: &DesiredOverlay, extent: Extent) -> Result<u64, KernelError> {
        let mut writes = 0;
        for endpoint in desired.endpoints.values() {
            if let Some(SandboxHandles { filter, .. }) = self.networks.get_mut(&endpoint.vni)
                && let Some(mut wanted) = filter.installed.applied().filter(|rules| rules.is_vacant).cloned()
            {
                wanted.is_vacant = false;
                writes += filter.apply(wanted, extent, |sandbox| sandbox.rules())?;
            }
        }
        Ok(writes)
    }

    /// Closes the handles of unwanted or vanished sandboxes. An open handle keeps a namespace and its VXLAN device
    /// alive.
    fn close_stale_sandboxes(&mut self, desired: &DesiredOverlay) {
        let netns_dir = &self.netns_dir;
        self.networks.retain(|vni, network| {
            let exists = || Netns::open(&names::sandbox(netns_dir, *vni)).is_ok_and(|netns| netns.id() == network.id);
            desired.networks.contains_key(vni) && exists()
        });
    }
}
