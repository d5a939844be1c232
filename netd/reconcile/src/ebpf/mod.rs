//! Reconciles the eBPF data path: network objects, programs, and the overlay and balancing maps.
//!
//! [`stages`] has the order of a pass. [`objects`] handles devices, routes and the overlay's maps, and [`balancing`] the
//! load balancer. Each updates what the last pass has written where it can, and otherwise compares everything.

mod balancing;
mod detour;
mod filtered_ports;
mod objects;
mod stages;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use balancing::{BalancingMaps, PortRules};
use detour::DetourRules;
use filtered_ports::FilteredPorts;
use kernel::{
    Extent,
    bpf::{self, DataPath},
    fabric,
    firewall::{FirewallError, OwnTable, TableWriter},
};
use mesh::filtered_ports::ConcernedPorts;
use model::{Intent, api::DatapathLocation, problem::Problem};
use netd_agent::datapath::RuleLocations;
use netd_gossip::facts::Facts;

use crate::{
    desired::ViewInputs,
    egress::{EgressTable, WithheldRows},
    error::KernelError,
    held_overlay::HeldOverlay,
    kernel_cache::{Expiry, KernelCache, Recheck, Rechecks},
    map_growth::MapGrowth,
    multicast::GroupHandles,
    nat64::Nat64Rules,
    network_timeouts::NetworkTimeouts,
    outcome::{PassOutcome, failed_steps},
    pass_inputs::PassInputs,
    rule_locations,
    stage::run_stages,
    stale::{AffinitySweep, ConntrackSweep},
};

/// Kernel handles of the eBPF data path.
pub(crate) struct Ebpf {
    bpffs: PathBuf,
    /// Directory of the IPVS data path's sandboxes.
    netns_dir: PathBuf,
    datapath: DataPath,
    /// When the copies of the maps in `datapath` must be read again.
    reread: Expiry,
    growth: MapGrowth,
    timeouts: NetworkTimeouts,
    port_rules: PortRules,
    detour: DetourRules,
    egress_table: EgressTable,
    withheld: WithheldRows,
    /// It outlasts only a pass without problems.
    overlay: KernelCache<AppliedOverlay>,
    /// Without a value, the next pass plans all services.
    balancing: KernelCache<BalancingMaps>,
    /// Whether the maps may still hold the counters of a removed service.
    has_stale_counters: bool,
    stale_flows: AffinitySweep,
}

/// The network objects and the overlay's maps, with the view that they match.
struct AppliedOverlay {
    view: ViewInputs,
    overlay: HeldOverlay,
    /// Warnings about the objects.
    lasting_problems: Vec<Problem>,
}

impl Ebpf {
    /// Opens the data path in the calling thread's namespace, adopting existing pins under `bpffs`.
    pub(crate) fn open(
        bpffs: &Path,
        netns_dir: &Path,
        growth: MapGrowth,
        rechecks: &Rechecks,
    ) -> Result<Ebpf, KernelError> {
        Ok(Ebpf {
            bpffs: bpffs.to_owned(),
            netns_dir: netns_dir.to_owned(),
            datapath: growth.open(bpffs)?,
            reread: rechecks.new_expiry(&[Recheck::Reread]),
            growth,
            timeouts: NetworkTimeouts::default(),
            port_rules: PortRules {
                nat64: Nat64Rules::new(rechecks),
                filtered: FilteredPorts::new(rechecks),
            },
            detour: DetourRules::new(rechecks),
            egress_table: EgressTable::new(rechecks),
            withheld: WithheldRows::default(),
            overlay: rechecks.new_cache(&[Recheck::Resync]),
            balancing: KernelCache::default(),
            has_stale_counters: false,
            stale_flows: AffinitySweep::default(),
        })
    }

    /// Runs the stages of this data path. Returns `false` if one of them has ended the list.
    pub(crate) fn pass(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> bool {
        let is_complete = run_stages(stages::STAGES, self, pass, outcome);
        if !outcome.is_clean() {
            self.overlay.clear();
        }
        is_complete
    }

    /// Whether the next pass will purge the maps of flows, or take a step to enlarge them.
    pub(crate) fn is_pass_due(&self) -> bool {
        self.purge_due().is_some_and(|at| at <= Instant::now()) || self.growth.is_due(&self.datapath)
    }

    /// Deletes the stale UDP flows of changed services. Returns whether a pass must update the status.
    pub(crate) fn move_udp_flows(&mut self) -> bool {
        self.stale_flows.sweep(&self.datapath)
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
            self.balancing.clear();
        }
    }

    fn purge_due(&self) -> Option<Instant> {
        self.balancing.applied()?.purge_due()
    }

    /// Whether a program has lost its attachment to a device.
    pub(crate) fn has_broken_link(&self) -> bool {
        self.datapath.has_broken_link()
    }

    pub(crate) fn groups(&mut self) -> GroupHandles<'_> {
        GroupHandles {
            shared_tunnel: Some(self.datapath.config().vxlan_ifindex),
            maps: &mut self.datapath.groups,
        }
    }

    /// Enlarges a full map of multicast. Returns whether it has more room now.
    ///
    /// Only the maps of senders and receivers grow. Any other name changes nothing.
    pub(crate) fn grow_groups(&mut self, map: &'static str, outcome: &mut PassOutcome) -> bool {
        let full = mesh::MeshProblem::Full {
            map,
            size: self.datapath.sizes().group_members,
            what: "a member of multicast".into(),
        };
        self.growth.grow_for_services(&mut self.datapath, &[full], outcome)
    }

    /// Counters that are not 0.
    pub(crate) fn counters(&self) -> Result<BTreeMap<String, u64>, KernelError> {
        let non_zero = self.datapath.counters()?.into_iter().filter(|(_, count)| *count > 0);
        Ok(non_zero.map(|(name, count)| (name.to_owned(), count)).collect())
    }

    /// Describes where operators find the data path in the kernel.
    pub(crate) fn locations(&self, intent: &Intent, tunnel: overlay::TunnelKind) -> RuleLocations {
        let location = rule_locations::ebpf(&self.bpffs, self.datapath.sizes(), tunnel);
        let network_location = |network| DatapathLocation {
            kept: Some(self.timeouts.for_network(network)),
            ..location.clone()
        };
        RuleLocations {
            networks: intent
                .networks
                .iter()
                .map(|(name, network)| (network.vni, network_location(name)))
                .collect(),
            host: Some(location),
        }
    }

    /// Removes this data path's leftovers from the kernel. Returns the failures.
    pub(crate) fn remove_leftovers(bpffs: &Path) -> Result<Vec<Problem>, KernelError> {
        // Remove programs first, while their targets still exist.
        bpf::remove(bpffs)?;
        remove_side_tables()?;
        Ok(failed_steps(&fabric::reconcile(&overlay::DesiredOverlay::default())?))
    }

    /// Removes this data path from the kernel.
    pub(crate) fn unload(mut self) -> Result<(), KernelError> {
        // Remove translated ports first, while the translator that they lead to still exists.
        TableWriter::new(OwnTable::Nat64).remove()?;
        let round = fabric::reconcile(&overlay::DesiredOverlay::default())?;
        for failure in failed_steps(&round) {
            tracing::warn!("{failure}");
        }
        self.growth.finish(&mut self.datapath, &mut PassOutcome::default());
        self.datapath.unload()?;
        // The other tables go last, since tasks and programs rely on them.
        Ok(remove_side_tables()?)
    }

    /// Writes the rows that lead tasks to an egress address of this host. Returns the number of writes.
    pub(crate) fn open_exits(&mut self) -> Result<u64, KernelError> {
        let writes = self.datapath.gateways.add(self.withheld.rows())?.writes();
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
        let Some(last) = self.balancing.take() else {
            return false;
        };
        let now = last.view().with(intent, facts);
        let followed = last.follow(
            &mut self.datapath,
            &mut self.port_rules,
            &now,
            &mut self.stale_flows,
            outcome,
        );
        // An error can be dropped: the pass that follows repeats the write, and reports its failure.
        let Ok(Some(followed)) = followed else { return false };

        self.balancing.store(followed, Extent::All);
        self.port_rules.nat64.is_applied() && self.port_rules.filtered.is_applied()
    }
}

fn remove_side_tables() -> Result<(), FirewallError> {
    for table in OwnTable::SIDE_TABLES {
        TableWriter::new(table).remove()?;
    }
    Ok(())
}
