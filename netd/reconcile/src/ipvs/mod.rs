//! Reconciles the IPVS data path: network objects, then each sandbox's virtual servers and marking rules, then the
//! host's rules. [`port_moves`] has the exception from that order.
//!
//! A sandbox is the network namespace that holds one overlay network's VXLAN device and IPVS table. A small eBPF
//! program, the flow program, returns replies. [`stages`] has the order of a pass. [`objects`] and [`balancing`] compare
//! everything, and [`incremental`] has the cheaper updates.

mod balancing;
mod closing_ports;
mod firewall;
mod incremental;
mod objects;
mod port_moves;
mod reply_networks;
mod stages;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use kernel::{
    Extent,
    bpf::ipvs_flows::{self, FlowProgram},
    fabric::{self, OverlayKind},
    firewall::{Firewall, FirewallKind},
    ipvs::{self, Abilities},
    netns::{Netns, NetnsId},
};
use mesh::{
    MeshProblem,
    ipvs::{IpvsTable, Lowered, Scheduler},
    rules,
    stale::ForwardedPorts,
};
use model::{
    Vni,
    problem::{Explain, Problem},
};
use netd_agent::datapath::RuleLocations;
use overlay::{DesiredOverlay, names};

use self::{firewall::NamespaceFirewall, port_moves::PortDestinations, reply_networks::ReplyNetworks};
use crate::{
    conntrack::Conntrack,
    desired::{MeshFollower, ViewInputs},
    egress::WithheldRows,
    error::KernelError,
    held_overlay::HeldOverlay,
    kernel_cache::{Expiry, KernelCache, Recheck, Rechecks},
    multicast::GroupHandles,
    outcome::{PassOutcome, failed_steps},
    pass_inputs::PassInputs,
    rule_locations,
    stage::run_stages,
    stale::{LeavingBackends, SingleFlowSweep},
};

/// Kernel handles of the IPVS data path.
pub(crate) struct Ipvs {
    /// Folder of the sandboxes.
    netns_dir: PathBuf,
    /// Folder of the flow program's pins.
    pin_dir: PathBuf,
    /// Loaded for the node's first endpoint or published port, since its maps take memory.
    flows: Option<FlowProgram>,
    withheld: WithheldRows,
    abilities: Abilities,
    host: NamespaceFirewall<rules::HostRules>,
    /// Where the host's rules lead each port. Unlike `host.installed`, this outlasts a failed write.
    port_destinations: PortDestinations,
    /// The last result of [`Self::take_changed_ports`].
    reported_ports: Option<ForwardedPorts>,
    reply_networks: ReplyNetworks,
    networks: BTreeMap<Vni, SandboxHandles>,
    /// Schedulers that the kernel lacks, with the number of virtual servers affected.
    missing_schedulers: BTreeMap<Scheduler, usize>,
    /// Published SCTP ports omitted because the packet filter cannot match SCTP.
    omitted_sctp_ports: Vec<MeshProblem>,
    conntrack: Conntrack,
    /// This and `services` outlast only a pass without problems.
    overlay: KernelCache<AppliedOverlay>,
    services: KernelCache<AppliedServices>,
    /// Between two stages of a pass, the overlay that `services` was written for. `None` if the sandboxes have changed.
    former_overlay: Option<Arc<DesiredOverlay>>,
    /// When the copies of the maps in `flows`, and `abilities`, must be read again.
    reread: Expiry,
    /// For the caches of new sandboxes.
    rechecks: Rechecks,
}

/// Exists while all services and rules match the view of `mesh`.
struct AppliedServices {
    mesh: MeshFollower,
    /// The IPVS configuration without its backends, which is all that the rules depend on.
    outline: Lowered,
}

/// The network objects, with the view that they match.
struct AppliedOverlay {
    view: ViewInputs,
    overlay: HeldOverlay,
    /// Networks whose sandbox exists.
    sandboxes_present: BTreeSet<Vni>,
}

/// Handles into a network's namespace. They keep it alive, so drop them before deleting it.
struct SandboxHandles {
    id: NetnsId,
    ipvs: ipvs::Ipvs,
    table: KernelCache<IpvsTable>,
    leaving: LeavingBackends,
    single_flows: SingleFlowSweep,
    filter: NamespaceFirewall<rules::SandboxRules>,
}

impl Ipvs {
    /// Opens the data path in the calling thread's namespace. Nothing is written.
    pub(crate) fn open(
        netns_dir: &Path,
        pin_dir: &Path,
        abilities: Abilities,
        rechecks: &Rechecks,
    ) -> Result<Ipvs, KernelError> {
        let host = NamespaceFirewall::open(&Netns::current()?, rechecks)?;
        tracing::info!("data path opened: {abilities}, rules in {}", host.firewall.kind());
        Ok(Ipvs {
            netns_dir: netns_dir.to_owned(),
            pin_dir: pin_dir.to_owned(),
            flows: None,
            withheld: WithheldRows::default(),
            abilities,
            host,
            port_destinations: PortDestinations::default(),
            reported_ports: None,
            reply_networks: ReplyNetworks::default(),
            networks: BTreeMap::new(),
            missing_schedulers: BTreeMap::new(),
            omitted_sctp_ports: Vec::new(),
            conntrack: Conntrack::default(),
            overlay: rechecks.new_cache(&[Recheck::Resync]),
            services: KernelCache::default(),
            former_overlay: None,
            reread: rechecks.new_expiry(&[Recheck::Reread]),
            rechecks: rechecks.clone(),
        })
    }

    /// Removes this data path's leftovers from the kernel. Returns the failures.
    pub(crate) fn remove_leftovers(netns_dir: &Path, pin_dir: &Path) -> Result<Vec<Problem>, KernelError> {
        // Clean either kind of filter, since the kernel may have changed.
        let mut host = Firewall::open(&Netns::current()?)?;
        host.remove()?;
        host.remove_other()?;
        let overlay_kind = OverlayKind::Routed {
            folder: netns_dir,
            classifiers: true,
            program: None,
        };
        let round = fabric::reconcile_wanted(overlay_kind.want(&DesiredOverlay::default()), Extent::All)?;
        ipvs_flows::remove(pin_dir)?;
        Ok(failed_steps(&round))
    }

    /// Runs the stages of this data path. Returns `false` if one of them has ended the list.
    pub(crate) fn pass(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> bool {
        let is_complete = run_stages(stages::STAGES, self, pass, outcome);
        if !outcome.is_clean() {
            self.overlay.clear();
            self.services.clear();
        }
        is_complete
    }

    /// Forgets the cached rules that another program has changed. Returns whether a pass is due for them.
    pub(crate) fn invalidate_if_changed(&mut self) -> bool {
        let mut changed = self.host.invalidate_if_changed();
        for network in self.networks.values_mut() {
            changed |= network.filter.invalidate_if_changed();
        }
        changed
    }

    /// Returns the ports that the host forwards, if they have changed or were repaired since the last call,
    /// or if a service replies on another network.
    pub(crate) fn take_changed_ports(&mut self) -> Option<ForwardedPorts> {
        let rules = self.host.installed.applied()?;
        let replies_have_moved = self.reply_networks.take_change();
        if !std::mem::take(&mut self.host.has_changed) && !replies_have_moved {
            return None;
        }

        let ports = ForwardedPorts::new(&rules.published, &rules.ranges);
        let was_repaired = std::mem::take(&mut self.host.was_repaired);
        let former = self.reported_ports.replace(ports.clone());
        (was_repaired || replies_have_moved || former != self.reported_ports).then_some(ports)
    }

    /// Moves the UDP flows that are due. Returns whether a pass must repair a table or update a warning.
    pub(crate) fn move_udp_flows(&mut self) -> bool {
        let now = Instant::now();
        let mut needs_pass = false;
        for (vni, network) in &mut self.networks {
            let Some(table) = network.table.applied_mut() else {
                continue;
            };
            let steps = network.leaving.take_due(table, now);
            for step in &steps {
                tracing::debug!("network {vni}, moving UDP flows: {step:?}");
            }

            if let Some((step, e)) = network.ipvs.apply(&steps).failed.first() {
                tracing::warn!("network {vni}, {step:?}: {}", e.explain());
                network.table.clear();
                needs_pass = true;
                continue;
            }

            if let Some(rules) = network.filter.installed.applied() {
                if std::mem::take(&mut network.filter.has_changed) {
                    network.single_flows.note_rules(rules);
                }
                let sandbox = names::sandbox(&self.netns_dir, *vni);
                needs_pass |= network.single_flows.sweep_if_due(&sandbox, rules, table, now);
            }
        }
        needs_pass
    }

    /// Whether our host rules are in chains shared with other programs.
    pub(crate) fn uses_shared_chains(&self) -> bool {
        self.host.firewall.kind() == FirewallKind::Iptables
    }

    /// Whether the host's packet filter lacks the module that the rules for WireGuard's packets need.
    pub(crate) fn has_omitted_wireguard_rules(&self) -> bool {
        self.host.firewall.has_omitted_wireguard_rules()
    }

    /// Describes where operators find the data path in the kernel.
    pub(crate) fn locations(&self, tunnel: overlay::TunnelKind) -> RuleLocations {
        let locate_network = |(vni, handles): (&Vni, &SandboxHandles)| {
            let kind = handles.filter.firewall.kind();
            (
                *vni,
                rule_locations::ipvs_network(&self.netns_dir, *vni, kind, handles.table.applied(), tunnel),
            )
        };
        RuleLocations {
            host: Some(rule_locations::ipvs_host(self.host.firewall.kind())),
            networks: self.networks.iter().map(locate_network).collect(),
        }
    }

    pub(crate) fn groups(&mut self) -> Option<GroupHandles<'_>> {
        Some(GroupHandles {
            shared_tunnel: None,
            maps: &mut self.flows.as_mut()?.groups,
        })
    }

    /// The non-zero IPVS counters of the current services.
    pub(crate) fn counters(&mut self) -> Result<BTreeMap<String, u64>, KernelError> {
        let mut sum = ipvs::IpvsCounters::default();
        for network in self.networks.values_mut() {
            sum += network.ipvs.counted()?;
        }
        let port_drops = self.flows.as_ref().map_or(Ok(0), FlowProgram::port_drops)?;
        let named = [
            ("drop_no_free_client_port", port_drops),
            ("ipvs_flows", sum.flows),
            ("ipvs_packets_to_backends", sum.packets_in),
            ("ipvs_packets_from_backends", sum.packets_out),
            ("ipvs_octets_to_backends", sum.octets_in),
            ("ipvs_octets_from_backends", sum.octets_out),
        ];
        let non_zero = named.into_iter().filter(|(_, count)| *count > 0);
        Ok(non_zero.map(|(name, count)| (name.to_owned(), count)).collect())
    }

    /// Removes this data path from the kernel.
    pub(crate) fn unload(mut self) -> Result<(), KernelError> {
        // An open handle would keep its sandbox alive.
        self.networks.clear();
        // Remove published ports first, while their targets still exist.
        self.host.firewall.remove()?;
        let wanted = self.overlay_kind().want(&DesiredOverlay::default());
        let round = fabric::reconcile_wanted(wanted, Extent::All)?;
        for failure in failed_steps(&round) {
            tracing::warn!("{failure}");
        }
        self.flows = None;
        Ok(ipvs_flows::remove(&self.pin_dir)?)
    }

    fn overlay_kind(&self) -> OverlayKind<'_> {
        OverlayKind::Routed {
            folder: &self.netns_dir,
            classifiers: true,
            program: self.flows.as_ref().map(FlowProgram::id),
        }
    }
}
