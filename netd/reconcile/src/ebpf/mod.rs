//! Reconciles the eBPF data path: network objects, programs, and the overlay and balancing maps.
//!
//! [`objects`] handles devices, routes and the overlay's maps, and [`balancing`] the load balancer. Each remembers what
//! it has written, updates that incrementally where it can, and otherwise falls back to a full comparison.

mod balancing;
mod detour;
mod filtered_ports;
mod objects;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use balancing::{BalancingMaps, PortRules};
use cluster::rows::Facts;
use detour::DetourRules;
use ebpf_abi::options::SVC_LEAST_LOADED;
use filtered_ports::FilteredPorts;
use kernel::{
    bpf::{self, BpfError, DataPath},
    fabric,
};
use mesh::filtered_ports::ConcernedPorts;
use model::{Intent, api::DatapathLocation, problem::Problem};
use netd_agent::datapath::RuleLocations;
use objects::{OverlayMaps, apply_objects, follow_objects};

use crate::{
    client_checks,
    desired::{ViewInputs, egress::egress_rules},
    egress::{EgressTable, WithheldRows},
    error::KernelError,
    held_overlay::HeldOverlay,
    map_growth::MapGrowth,
    multicast::GroupHandles,
    nat64::Nat64Rules,
    network_timeouts::NetworkTimeouts,
    outcome::{PassOutcome, failed_steps},
    pass_inputs::PassInputs,
    rule_locations,
    stale::{AffinitySweep, ConntrackSweep},
};

/// Kernel handles of the eBPF data path.
pub(crate) struct Ebpf {
    bpffs: PathBuf,
    /// Directory of the IPVS data path's sandboxes.
    netns_dir: PathBuf,
    /// `None` once unloaded.
    datapath: Option<DataPath>,
    growth: MapGrowth,
    /// Forces the next pass to reread the maps.
    caches_stale: bool,
    timeouts: NetworkTimeouts,
    port_rules: PortRules,
    detour: DetourRules,
    egress_table: EgressTable,
    withheld: WithheldRows,
    /// The last pass, if it had no problems.
    last_clean: Option<CleanPass>,
    /// `None` makes the next pass plan all services.
    balancing: Option<BalancingMaps>,
    stale_flows: AffinitySweep,
    /// Forces the next pass to resync all objects.
    resync_due: bool,
}

/// A pass without problems, after which the kernel matched the view.
struct CleanPass {
    view: ViewInputs,
    overlay: HeldOverlay,
    /// Warnings about the objects.
    lasting_problems: Vec<Problem>,
}

impl Ebpf {
    /// Opens the data path in the calling thread's namespace, adopting existing pins under `bpffs`.
    pub(crate) fn open(bpffs: &Path, netns_dir: &Path, growth: MapGrowth) -> Result<Ebpf, KernelError> {
        Ok(Ebpf {
            bpffs: bpffs.to_owned(),
            netns_dir: netns_dir.to_owned(),
            datapath: Some(growth.open(bpffs)?),
            growth,
            caches_stale: false,
            timeouts: NetworkTimeouts::default(),
            port_rules: PortRules::default(),
            detour: DetourRules::default(),
            egress_table: EgressTable::default(),
            withheld: WithheldRows::default(),
            last_clean: None,
            balancing: None,
            stale_flows: AffinitySweep::default(),
            resync_due: true,
        })
    }

    /// Makes the next pass read the maps instead of trusting its cached copy.
    pub(crate) fn invalidate_caches(&mut self) {
        self.caches_stale = true;
        self.port_rules.filtered.request_resync();
        self.growth.clear_failure();
    }

    /// Whether [`Self::is_pass_due`] must be polled.
    pub(crate) fn needs_polling(&self) -> bool {
        self.purge_due().is_some()
            || self.stale_flows.is_pending()
            || self
                .datapath
                .as_ref()
                .is_some_and(|datapath| self.growth.awaits_traffic(datapath))
    }

    /// Whether the next pass will purge the maps of flows, or take a step to enlarge them.
    pub(crate) fn is_pass_due(&self) -> bool {
        self.purge_due().is_some_and(|at| at <= Instant::now())
            || self
                .datapath
                .as_ref()
                .is_some_and(|datapath| self.growth.is_due(datapath))
    }

    /// Deletes the stale UDP flows of changed services. Returns whether a pass must update the status.
    pub(crate) fn move_udp_flows(&mut self) -> bool {
        self.datapath
            .as_ref()
            .is_some_and(|datapath| self.stale_flows.sweep(datapath))
    }

    /// The ports that the host's rules forward to the translator, if those rules have changed since the last call.
    pub(crate) fn take_changed_ports(&mut self) -> Option<mesh::stale::ForwardedPorts> {
        self.port_rules.nat64.take_changed_ports()
    }

    pub(crate) fn report_filtered_ports(&mut self, sweep: &mut ConntrackSweep) {
        self.port_rules.filtered.report_changes(sweep);
    }

    /// Names the port numbers whose clients must pass the host's forwarding rules, from the next pass on.
    pub(crate) fn set_concerned_ports(&mut self, concerned: &ConcernedPorts) {
        if self.port_rules.filtered.set_named_ports(concerned) {
            self.balancing = None;
        }
    }

    fn purge_due(&self) -> Option<Instant> {
        self.balancing.as_ref()?.purge_due()
    }

    /// Makes the next pass resync all objects.
    pub(crate) fn request_resync(&mut self) {
        self.resync_due = true;
        self.port_rules.nat64.request_resync();
        self.port_rules.filtered.request_resync();
        self.detour.request_resync();
    }

    /// Whether a program has lost its attachment to a device.
    pub(crate) fn has_broken_link(&self) -> bool {
        self.datapath.as_ref().is_some_and(DataPath::has_broken_link)
    }

    pub(crate) fn groups(&mut self) -> Option<GroupHandles<'_>> {
        let datapath = self.datapath.as_mut()?;
        Some(GroupHandles {
            shared_tunnel: Some(datapath.config().vxlan_ifindex),
            maps: &mut datapath.groups,
        })
    }

    /// Counters that are not 0.
    pub(crate) fn counters(&self) -> Result<BTreeMap<String, u64>, KernelError> {
        let Some(datapath) = &self.datapath else {
            return Ok(BTreeMap::new());
        };
        Ok(datapath
            .counters()?
            .into_iter()
            .filter(|(_, count)| *count > 0)
            .map(|(name, count)| (name.to_owned(), count))
            .collect())
    }

    /// Describes where operators find the data path in the kernel.
    pub(crate) fn locations(&self, intent: &Intent, tunnel: overlay::TunnelKind) -> RuleLocations {
        let Some(datapath) = &self.datapath else {
            return RuleLocations::default();
        };
        let location = rule_locations::ebpf(&self.bpffs, datapath.sizes(), tunnel);
        let network_location = |network| DatapathLocation {
            kept: Some(self.timeouts.for_network(network)),
            ..location.clone()
        };
        RuleLocations {
            networks: intent
                .networks
                .iter()
                .map(|(name, n)| (n.vni, network_location(name)))
                .collect(),
            host: Some(location),
        }
    }

    /// Removes this data path's leftovers from the kernel. Returns the failures.
    pub(crate) fn remove_leftovers(bpffs: &Path) -> Result<Vec<Problem>, KernelError> {
        // Remove programs first, while their targets still exist.
        bpf::remove(bpffs)?;
        Nat64Rules::default().remove()?;
        FilteredPorts::default().remove()?;
        DetourRules::default().remove()?;
        EgressTable::default().remove()?;
        Ok(failed_steps(&fabric::reconcile(&overlay::DesiredOverlay::default())?))
    }

    /// Removes this data path from the kernel.
    pub(crate) fn unload(&mut self) -> Result<(), KernelError> {
        self.last_clean = None;
        self.balancing = None;
        self.port_rules.nat64.remove()?;
        let round = fabric::reconcile(&overlay::DesiredOverlay::default())?;
        for failure in failed_steps(&round) {
            tracing::warn!("{failure}");
        }
        self.egress_table.remove()?;
        if let Some(mut datapath) = self.datapath.take() {
            self.growth.finish(&mut datapath, &mut PassOutcome::default());
            datapath.unload()?;
        }
        self.detour.remove()?;
        self.port_rules.filtered.remove()?;
        Ok(())
    }

    /// Applies links, addresses, routes, neighbours, sysctls and the filter; then local endpoints, remote routes and
    /// balancing, in that order. Reads objects only if they should change or a resync is due
    /// ([`Self::request_resync`]). After a clean pass, handles only changed services.
    pub(crate) fn pass(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> Result<(), KernelError> {
        let datapath = match &mut self.datapath {
            Some(datapath) => datapath,
            None => self.datapath.insert(self.growth.open(&self.bpffs)?),
        };

        let only_add = pass.inputs.only_add;
        let reread = std::mem::take(&mut self.caches_stale);
        let resync = std::mem::take(&mut self.resync_due);
        // The record of the last pass returns to `self` only on success, so a full pass follows any failure.
        let mut last = self.last_clean.take();
        if reread {
            // The warning says that lookup rows were shortened to fit their map. Only a full plan finds out that
            // there is room again, so such a state is not kept.
            let balancing = self.balancing.take().filter(|balancing| balancing.warning().is_none());
            let were_caches_wrong = reread_maps(datapath)?;
            if were_caches_wrong {
                last = None;
            } else {
                self.balancing = balancing;
            }
            outcome.writes += datapath.lut().repair()? as u64;
        }

        let timeouts = self.timeouts.update(pass.intent);
        if !only_add {
            self.port_rules.filtered.remove_if_unneeded(datapath, outcome)?;
            let changes = datapath.balancing.timeouts.sync(&timeouts)?;
            if !changes.is_empty() {
                outcome.writes += 1;
            }
        }

        if resync || self.egress_table.is_unknown() {
            outcome.writes += u64::from(self.egress_table.repair(egress_rules(&pass.host.egress))?);
        }
        let mut maps = OverlayMaps {
            datapath,
            growth: &mut self.growth,
            withheld: &mut self.withheld,
        };
        let followed = match last {
            Some(last) if !only_add && !resync => follow_objects(&mut maps, &self.netns_dir, last, pass, outcome),
            _ => None,
        };
        let (overlay, lasting_problems) = match followed {
            Some(followed) => followed,
            None => apply_objects(&mut maps, &self.netns_dir, pass, only_add, outcome)?,
        };
        if !only_add {
            outcome.writes += u64::from(self.egress_table.apply(egress_rules(&pass.host.egress))?);
        }
        // Like the packet filter, the rules turn conntrack on, which a node without networks does not need.
        let has_networks = !overlay.desired.networks.is_empty();
        if has_networks || !only_add {
            self.detour.set_filters_ports(overlay.desired.filters_ports);
            self.detour.pass(datapath, has_networks, outcome)?;
        }
        outcome.mtu = overlay.desired.node.as_ref().map_or(0, |node| node.mtu);
        outcome.lasting_problems.extend_from_slice(&lasting_problems);
        pass.host.ifindex.clone_from(&outcome.attached);

        client_checks::apply(&mut datapath.client_checks, pass, outcome);

        let now = pass.view();
        let services_removed = may_have_removed_services(self.balancing.as_ref(), &now.intent);
        if let Some(balancing) = self.balancing.take() {
            self.balancing = balancing.follow(datapath, &mut self.port_rules, &now, &mut self.stale_flows, outcome)?;
        }
        if self.balancing.is_none() {
            self.balancing = BalancingMaps::write(
                datapath,
                &mut self.growth,
                &mut self.port_rules,
                now.clone(),
                &mut self.stale_flows,
                only_add,
                outcome,
            )?;
        }
        outcome
            .lasting_problems
            .extend(self.balancing.as_ref().and_then(BalancingMaps::warning));
        outcome.lasting_problems.extend(self.stale_flows.warning());
        self.port_rules.nat64.apply(&now, only_add, outcome);
        if services_removed {
            // Counters and turns are keyed by a service's index, which a new service may reuse.
            datapath.sweep_flow_counters()?;
            datapath.sweep_scheduler_state()?;
        }

        self.growth.grow_for_traffic(datapath, outcome);
        if outcome.is_clean() {
            self.last_clean = Some(CleanPass {
                view: now,
                overlay,
                lasting_problems,
            });
        }
        Ok(())
    }

    /// Writes the rows that lead tasks to an egress address of this host. Returns the number of writes.
    pub(crate) fn open_exits(&mut self) -> Result<u64, KernelError> {
        let Some(datapath) = &mut self.datapath else {
            return Ok(0);
        };
        let writes = datapath.gateways.add(self.withheld.rows())?.writes();
        self.withheld.clear();
        Ok(writes)
    }

    /// Writes changed backends alone. Returns `false` if a pass is needed.
    pub(crate) fn follow_backends(
        &mut self,
        intent: &Arc<Intent>,
        facts: &Arc<Facts>,
        outcome: &mut PassOutcome,
    ) -> bool {
        if let Some(balancing) = self.balancing.take()
            && let Some(datapath) = &mut self.datapath
        {
            let now = balancing.view().with(intent, facts);
            // The error can be dropped: the pass that follows repeats the write, and reports its failure.
            self.balancing = balancing
                .follow(datapath, &mut self.port_rules, &now, &mut self.stale_flows, outcome)
                .unwrap_or_default();
        }
        self.balancing.is_some() && self.port_rules.nat64.is_applied() && self.port_rules.filtered.is_applied()
    }
}

/// Whether `intent` lacks a service that was written to the maps. Without a record of those, it may.
fn may_have_removed_services(written: Option<&BalancingMaps>, intent: &Intent) -> bool {
    let Some(written) = written else { return true };
    let mut changes = written.view().intent.services.diff(&intent.services);
    changes.any(|(_, _, new)| new.is_none())
}

/// Refreshes the cached copies of the maps from the kernel, then sweeps the flow counters and recounts the
/// backends' loads. Returns whether any copy was out of date.
fn reread_maps(datapath: &mut DataPath) -> Result<bool, BpfError> {
    let differed = [
        datapath.pools.refresh()?,
        datapath.members.refresh()?,
        datapath.vtep_addrs.refresh()?,
        datapath.vtep_handles.refresh()?,
        datapath.l3_devices.refresh()?,
        datapath.network_mtus.refresh()?,
        datapath.wireguard_port.refresh()?,
        datapath.detour_ready.refresh()?,
        datapath.filtered_ports.refresh()?,
        datapath.client_checks.refresh()?,
        datapath.ep_config.refresh()?,
        datapath.ep_extra.refresh()?,
        datapath.gateways.refresh()?,
        datapath.ep_by_addr.refresh()?,
        datapath.ep_by_mac.refresh()?,
        datapath.routes.refresh()?,
        datapath.services.refresh()?,
        datapath.backends.refresh()?,
        datapath.targets.refresh()?,
        datapath.balancing.options.refresh()?,
        datapath.balancing.timeouts.refresh()?,
    ];

    datapath.sweep_flow_counters()?;
    if datapath
        .services
        .get_all()
        .values()
        .any(|service| service.flags & SVC_LEAST_LOADED != 0)
    {
        datapath.balancing.recount_loads(datapath.backends.get_all())?;
    }
    Ok(differed.contains(&true))
}
