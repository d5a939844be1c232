//! The services of a full pass: each sandbox's virtual servers and marking rules, then the host's rules.
//! [`super::port_moves`] has the exception from that order.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    time::Instant,
};

use kernel::{
    Extent, ipvs,
    netns::{self, Netns},
};
use mesh::{
    ipvs::{Destinations, Family, InstalledTables, IpvsTable, Lowered, Sandbox, Scheduler, lower_after},
    rules,
};
use model::{
    Vni,
    problem::{Explain, Problem},
};
use overlay::{DesiredOverlay, names};

use super::{Ipvs, SandboxHandles, firewall::NamespaceFirewall, port_moves::PortDestinations};
use crate::{
    desired,
    error::KernelError,
    kernel_cache::Recheck,
    outcome::PassOutcome,
    pass_inputs::PassInputs,
    stale::{LeavingBackends, SingleFlowSweep},
};

impl Ipvs {
    /// Applies all services and their marking rules. Returns their outline.
    pub(super) fn apply_balancing(
        &mut self,
        pass: &PassInputs<'_>,
        mut wanted: mesh::DesiredMesh,
        desired: &DesiredOverlay,
        sandboxes_present: &BTreeSet<Vni>,
        outcome: &mut PassOutcome,
    ) -> Result<Lowered, KernelError> {
        let extent = pass.extent;
        self.omitted_sctp_ports.clear();
        if wanted.has_sctp() && !self.host.firewall.matches_sctp()? {
            self.omitted_sctp_ports = wanted.remove_sctp_ports();
        }
        for omitted in &self.omitted_sctp_ports {
            let problem = outcome.describe_mesh_problem(omitted);
            outcome.lasting_problems.push(problem);
        }

        self.reply_networks.note_all(&wanted.services);
        let mut readable = sandboxes_present.clone();
        for &vni in sandboxes_present {
            if let Err(e) = self.read_sandbox(vni) {
                self.drop_sandbox(vni, &e, outcome);
                readable.remove(&vni);
            }
        }
        let mut lowered = lower_after(&wanted, &self.installed_tables());
        outcome.record_mesh(&lowered.problems);
        self.apply_targets(&lowered, extent, outcome);
        self.apply_destinations(&wanted, &lowered, extent, outcome);

        self.adapt_all_to_kernel(&mut lowered, outcome);

        let outline = lowered.outline();
        let host_rules = desired::host_rules(desired, &lowered, &pass.host);
        let destinations = PortDestinations::of(&host_rules);
        let losing = self
            .port_destinations
            .networks_that_lose_clients(&destinations, &lowered);
        let mut sandbox_rules = desired::sandbox_rules(desired, &lowered);
        sandbox_rules.retain(|vni, _| readable.contains(vni));
        let barred = match extent {
            Extent::All => self.find_unknown_marks(pass.intent, &sandbox_rules),
            Extent::Additions => Vec::new(),
        };
        let behind_bar = barred
            .iter()
            .filter_map(|vni| sandbox_rules.remove_entry(vni))
            .collect();
        let (after_host, mut before_host) = sandbox_rules.into_iter().partition(|(vni, _)| losing.contains(vni));

        let final_rules = self.retain_closing_ports(&mut before_host, &pass.host.addresses);
        self.apply_sandboxes(before_host, &mut lowered, extent, outcome);
        self.mark_opening_ports(&after_host, &pass.host.addresses, extent, outcome);
        self.bar_networks(&barred, &host_rules, outcome);
        self.apply_sandboxes(behind_bar, &mut lowered, extent, outcome);
        let host_writes = self.host.apply(host_rules, extent, |host| host.rules());
        // Even if the host's rules have failed, the other services of these networks must follow their tasks.
        self.apply_sandboxes(after_host, &mut lowered, extent, outcome);
        outcome.writes += host_writes?;
        // A pass that only adds has left existing rules as they were.
        if extent == Extent::All {
            self.port_destinations = destinations;
        }
        self.write_sandbox_rules(final_rules, extent, outcome);
        Ok(outline)
    }

    /// Applies the sandboxes that `rules` names, and takes their tables out of `lowered`.
    fn apply_sandboxes(
        &mut self,
        rules: BTreeMap<Vni, rules::SandboxRules>,
        lowered: &mut Lowered,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) {
        for (vni, rules) in rules {
            let sandbox = lowered.networks.remove(&vni).unwrap_or_default();
            if let Err(e) = self.apply_sandbox(vni, sandbox, rules, extent, outcome) {
                self.drop_sandbox(vni, &e, outcome);
            }
        }
    }

    /// Reports a sandbox's failure. The next pass reopens the sandbox, and reads it afresh.
    fn drop_sandbox(&mut self, vni: Vni, error: &KernelError, outcome: &mut PassOutcome) {
        self.networks.remove(&vni);
        outcome
            .problems
            .push(error.explain().context(format_args!("network {vni}")));
    }

    pub(super) fn installed_tables(&self) -> InstalledTables<'_> {
        let networks = self.networks.iter();
        networks
            .filter_map(|(vni, network)| Some((*vni, network.table.last_applied()?)))
            .collect()
    }

    /// Writes the destinations whose flows can collide to the flow program, if that is loaded.
    fn apply_destinations(
        &mut self,
        wanted: &mesh::DesiredMesh,
        lowered: &Lowered,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) {
        let Some(flows) = &mut self.flows else { return };
        let destinations = Destinations::of(wanted);
        let written = flows.destinations().and_then(|maps| match extent {
            Extent::All => maps.set(destinations, lowered),
            Extent::Additions => maps.add(&destinations, lowered),
        });
        match written {
            Ok(writes) => outcome.writes += writes,
            Err(e) => outcome.problems.push(e.explain()),
        }
    }

    /// Writes the target ports and port ranges to the flow program, if that is loaded.
    fn apply_targets(&mut self, lowered: &Lowered, extent: Extent, outcome: &mut PassOutcome) {
        if let Some(flows) = &mut self.flows {
            let written = match extent {
                Extent::All => [
                    flows.set_ranges(&lowered.target_ranges),
                    flows.set_targets(&lowered.targets),
                ],
                Extent::Additions => [
                    flows.add_ranges(&lowered.target_ranges),
                    flows.add_targets(&lowered.targets),
                ],
            };
            for result in written {
                match result {
                    Ok(writes) => outcome.writes += writes as u64,
                    Err(e) => outcome.problems.push(e.explain()),
                }
            }
        }
    }

    /// Adapts every sandbox's table, and warns of the schedulers that had to be replaced.
    fn adapt_all_to_kernel(&mut self, lowered: &mut Lowered, outcome: &mut PassOutcome) {
        self.missing_schedulers.clear();
        for sandbox in lowered.networks.values_mut() {
            self.adapt_to_kernel(&mut sandbox.table);
        }
        for (scheduler, servers) in &self.missing_schedulers {
            let message = format!(
                "this kernel's IPVS has no scheduler {scheduler}: {servers} virtual servers take their tasks in turn instead"
            );
            let hint = format!("{}, or choose another --lb", ipvs::scheduler_advice(*scheduler));
            outcome.lasting_problems.push(Problem::new(message, hint));
        }
    }

    /// Adapts the table to what this kernel supports, and counts the replacements in `missing_schedulers`.
    pub(super) fn adapt_to_kernel(&mut self, table: &mut IpvsTable) {
        if !self.abilities.ipv6 {
            table.services.retain(|key, _| key.family == Family::V4);
        }
        for (_, scheduler) in table.replace_missing_schedulers(&self.abilities.schedulers) {
            // No user has asked for the default scheduler, so only `netctl doctor` warns of its absence.
            if scheduler != Scheduler::Mh {
                *self.missing_schedulers.entry(scheduler).or_default() += 1;
            }
        }
    }

    fn open_sandbox(&mut self, vni: Vni) -> Result<&mut SandboxHandles, KernelError> {
        Ok(match self.networks.entry(vni) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(free) => {
                let netns = Netns::open(&names::sandbox(&self.netns_dir, vni))?;
                free.insert(SandboxHandles {
                    id: netns.id(),
                    ipvs: netns::run_in(&netns, ipvs::Ipvs::open)??,
                    table: self.rechecks.new_cache(&[Recheck::Reread]),
                    leaving: LeavingBackends::default(),
                    single_flows: SingleFlowSweep::default(),
                    filter: NamespaceFirewall::open(&netns, &self.rechecks)?,
                })
            }
        })
    }

    /// Reads a sandbox's IPVS table into its cache, unless that is current.
    fn read_sandbox(&mut self, vni: Vni) -> Result<(), KernelError> {
        let network = self.open_sandbox(vni)?;
        if network.table.applied().is_none() {
            network.table.store(network.ipvs.observe()?, Extent::All);
        }
        Ok(())
    }

    /// Applies one sandbox: virtual servers first, then the rules that mark packets for them.
    fn apply_sandbox(
        &mut self,
        vni: Vni,
        sandbox: Sandbox,
        rules: rules::SandboxRules,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> Result<(), KernelError> {
        let network = self.open_sandbox(vni)?;
        let observed = match network.table.take() {
            Some(observed) => observed,
            None => network.ipvs.observe()?,
        };
        let table = network.plan_table(sandbox, &observed);
        if table == observed || network.apply_table(vni, &observed, &table, extent, outcome) {
            network.table.store(table, Extent::All);
        }
        outcome.writes += network.filter.apply(rules, extent, |sandbox| sandbox.rules())?;
        Ok(())
    }
}

impl SandboxHandles {
    /// Returns the table to write for `sandbox`, and schedules the moves of UDP flows that it causes.
    pub(super) fn plan_table(&mut self, sandbox: Sandbox, installed: &IpvsTable) -> IpvsTable {
        let now = Instant::now();
        self.single_flows.note_backends(&sandbox, installed, now);
        self.leaving.plan_table(sandbox, installed, now)
    }

    /// Applies the difference between two tables. Returns whether IPVS now holds `wanted`.
    pub(super) fn apply_table(
        &mut self,
        vni: Vni,
        observed: &IpvsTable,
        wanted: &IpvsTable,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> bool {
        let steps = match extent {
            Extent::All => mesh::ipvs::plan(observed, wanted),
            Extent::Additions => mesh::ipvs::plan_additions(observed, wanted),
        };
        for step in &steps {
            tracing::debug!("network {vni}: {step:?}");
        }

        let report = self.ipvs.apply(&steps);
        outcome.writes += report.done as u64;
        let failed = report.failed.iter();
        outcome
            .problems
            .extend(failed.map(|(step, e)| e.explain().context(format_args!("network {vni}, {step:?}"))));
        report.failed.is_empty() && extent == Extent::All
    }
}
