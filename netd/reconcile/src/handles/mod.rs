//! Owns the handles to the kernel state that the reconciler writes.
//!
//! This file opens them, polls them between passes, and unloads them. `pass` runs a pass, and `stages` has its steps.

mod pass;
mod stages;

use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use cluster::{outside_peers::PeerReport, port_set::PortSet};
use kernel::{Extent, fabric::NamespaceCache, firewall::FirewallKind, rtnl::Rtnl};
use model::{Intent, Map, problem::Problem};
use netd_agent::{
    datapath::ChosenDatapath,
    datapath_choice::{self, DatapathLeftovers, DatapathSupport, LastDatapath},
    endpoints::{Endpoints, Scope},
    host,
};
use netd_config::Config;

use crate::{
    address_grace::AddressGrace,
    collisions::Collisions,
    ebpf::Ebpf,
    egress::EgressState,
    encryption::Encryption,
    error::KernelError,
    foreign_chains::ForeignChains,
    forwarding::ForwardingGuard,
    guards::Guards,
    ipvs::Ipvs,
    kernel_cache::{KernelCache, Recheck, Rechecks},
    lru_table_growth::LruTableGrowth,
    map_growth::MapGrowth,
    multicast::{GroupHandles, Multicast},
    nat64::Nat64Program,
    released_addresses::ReleasedAddresses,
    reserved_ports::{PublishedPortNumbers, ReservedPorts, TaskReservedPorts},
    stale::ConntrackSweep,
    stopping_services::StoppingServices,
    sysctl_restore::SysctlRestore,
    task_namespaces::TaskNamespaces,
    unused_networks::UnusedNetworks,
};

/// Handles to all kernel state that the reconciler writes.
pub struct KernelHandles {
    chosen: ChosenDatapath,
    rechecks: Rechecks,
    /// The host as last read, with its data-path address. Each change of it raises an event, and so a resync.
    host: KernelCache<(IpAddr, host::Host)>,
    address_grace: AddressGrace,
    // A pass lends these three to its stages, as fields of `PassInputs`.
    sysctl_restore: SysctlRestore,
    namespaces: NamespaceCache,
    pub(crate) task_namespaces: TaskNamespaces,
    parts: Parts,
}

/// The handles that the stages of a pass work on.
struct Parts {
    rtnl: Rtnl,
    reserved_ports: ReservedPorts,
    /// The ports that `reserved_ports` was last synced with.
    reserved_for: KernelCache<PortSet>,
    task_reserved_ports: TaskReservedPorts,
    published_ports: PublishedPortNumbers,
    last_datapath: LastDatapath,
    dirs: DatapathDirs,
    datapath: DatapathHandles,
    lru_tables: LruTableGrowth,
    encryption: Encryption,
    stopping: StoppingServices,
    guards: Guards,
    egress: EgressState,
    multicast: Multicast,
    nat64: Nat64Program,
    forwarding: ForwardingGuard,
    foreign_chains: ForeignChains,
    conntrack: ConntrackSweep,
    collisions: Collisions,
    released: ReleasedAddresses,
    unused_networks: UnusedNetworks,
}

/// The directories of the data paths.
struct DatapathDirs {
    /// Folder of the sandboxes.
    netns: PathBuf,
    /// Folder of the pins.
    bpffs: PathBuf,
    ipvs_pins: PathBuf,
}

/// The data path in use.
enum DatapathHandles {
    Ebpf(Box<Ebpf>),
    Ipvs(Box<Ipvs>),
}

impl DatapathHandles {
    /// Returns `None` while no program is loaded.
    fn groups(&mut self) -> Option<GroupHandles<'_>> {
        match self {
            DatapathHandles::Ebpf(ebpf) => Some(ebpf.groups()),
            DatapathHandles::Ipvs(ipvs) => ipvs.groups(),
        }
    }

    /// Whether the host's rules are in chains shared with other programs, as they are with iptables.
    fn uses_shared_chains(&self) -> bool {
        matches!(self, DatapathHandles::Ipvs(ipvs) if ipvs.uses_shared_chains())
    }

    /// Tells the sweep which ports the host's rules forward, if these rules have changed.
    fn report_changed_ports(&mut self, sweep: &mut ConntrackSweep) {
        let changed = match self {
            DatapathHandles::Ebpf(ebpf) => {
                ebpf.report_filtered_ports(sweep);
                ebpf.take_changed_ports()
            }
            DatapathHandles::Ipvs(ipvs) => ipvs.take_changed_ports(),
        };
        if let Some(ports) = changed {
            sweep.note_ports(ports);
        }
    }
}

impl KernelHandles {
    pub(crate) fn set_probe_key(&mut self, key: Option<model::row::ProbeKey>) {
        self.parts.guards.probe_key = key;
    }

    /// Chooses and opens the data path in the calling thread's namespace, adopting existing objects. For `only_add`,
    /// see [`netd_agent::datapath::DatapathInputs::only_add`].
    pub fn open(config: &Config, only_add: bool) -> Result<KernelHandles, KernelError> {
        let state = &config.node.state_dir;
        let mut last_datapath = LastDatapath::open(state);
        // A read error can be ignored here: the agent opens the same table shortly, and reports it.
        let endpoints = Endpoints::open(state).map(|e| e.all().values().filter(|e| e.netns.exists()).count());
        let leftovers = DatapathLeftovers {
            last: last_datapath.last(),
            endpoints: endpoints.unwrap_or_default(),
            only_add,
        };

        let (chosen, support) = ChosenDatapath::new(config.datapath.mode, leftovers).map_err(KernelError::NoIpvs)?;
        tracing::info!("data path: {}", chosen.why);
        if leftovers.endpoints > 0 && leftovers.last != chosen.datapath {
            tracing::warn!(
                "the data path changes from {} to {} under {} endpoints: they keep their addresses, and connections through virtual addresses and published ports are cut; hint: drain the node before the next change: netctl node drain NODE",
                datapath_choice::config_name(leftovers.last),
                datapath_choice::config_name(chosen.datapath),
                leftovers.endpoints
            );
        }
        last_datapath.begin_switch(chosen.datapath)?;

        let dirs = DatapathDirs {
            netns: config.netns_dir(),
            bpffs: config.node.bpffs_dir.clone(),
            ipvs_pins: config.ipvs_pin_dir(),
        };
        let rechecks = Rechecks::default();
        let datapath = match support {
            DatapathSupport::Ipvs(support) => {
                DatapathHandles::Ipvs(Box::new(Ipvs::open(&dirs.netns, &dirs.ipvs_pins, support, &rechecks)?))
            }
            DatapathSupport::Ebpf => {
                let growth = MapGrowth::new(config);
                DatapathHandles::Ebpf(Box::new(Ebpf::open(&dirs.bpffs, &dirs.netns, growth, &rechecks)?))
            }
        };

        let parts = Parts {
            rtnl: Rtnl::open()?,
            reserved_ports: ReservedPorts::open(state),
            reserved_for: rechecks.new_cache(&[Recheck::Routine]),
            task_reserved_ports: TaskReservedPorts::open(state, &rechecks),
            published_ports: PublishedPortNumbers::default(),
            last_datapath,
            dirs,
            datapath,
            lru_tables: LruTableGrowth::new(config, &rechecks),
            encryption: Encryption::open(config, &rechecks),
            stopping: StoppingServices::open(config),
            guards: Guards::new(config, chosen.datapath),
            egress: EgressState::new(&rechecks),
            multicast: Multicast::new(&rechecks),
            nat64: Nat64Program::new(config.nat64_pin_dir(), &rechecks),
            forwarding: ForwardingGuard::new(&rechecks),
            foreign_chains: ForeignChains::default(),
            conntrack: ConntrackSweep::default(),
            collisions: Collisions::default(),
            released: ReleasedAddresses::default(),
            unused_networks: UnusedNetworks::default(),
        };
        Ok(KernelHandles {
            chosen,
            host: rechecks.new_cache(&[Recheck::Resync]),
            rechecks,
            address_grace: AddressGrace::default(),
            sysctl_restore: SysctlRestore::open(state),
            namespaces: NamespaceCache::default(),
            task_namespaces: TaskNamespaces::open(config).map_err(KernelError::TaskWatch)?,
            parts,
        })
    }

    /// The data path in use, and why.
    pub fn chosen(&self) -> &ChosenDatapath {
        &self.chosen
    }

    /// The outside machines in the networks' subnets.
    pub(crate) fn peers(&self) -> &PeerReport {
        &self.parts.collisions.report
    }

    /// Makes the next pass read the maps and the IPVS tables instead of trusting its copies.
    pub(crate) fn request_reread(&mut self) {
        self.rechecks.request(Recheck::Reread);
    }

    /// Makes the next pass resync all objects, including unchanged ones.
    pub fn request_resync(&mut self) {
        self.namespaces.forget_host();
        self.rechecks.request(Recheck::Resync);
    }

    /// Requests a resync if anything has changed in the kernel since the last one.
    pub(crate) fn resync_if_changed(&mut self) {
        self.rechecks.request(Recheck::Routine);
        if self.namespaces.has_changes()
            || matches!(&self.parts.datapath, DatapathHandles::Ebpf(ebpf) if ebpf.has_broken_link())
        {
            self.request_resync();
        }
    }

    /// Requests a resync that also enters the tasks that have raised no event.
    pub(crate) fn request_full_resync(&mut self) {
        self.namespaces = NamespaceCache::default();
        self.rechecks.request(Recheck::FullResync);
    }

    /// Whether the data path detects changes to its own rules through `poll_for_changes`.
    pub fn polls_own_rules(&self) -> bool {
        matches!(self.parts.datapath, DatapathHandles::Ipvs(_))
    }

    /// Whether something that raises no event needs a pass: another program's change to our objects, or the first
    /// traffic.
    pub fn poll_for_changes(&mut self) -> bool {
        let switches_changed = self.parts.forwarding.has_ipv6_switch_changed();
        if switches_changed {
            self.request_resync();
        }
        let foreign_changed = self.parts.foreign_chains.recheck() || switches_changed;
        let datapath_changed = match &mut self.parts.datapath {
            DatapathHandles::Ebpf(ebpf) => ebpf.is_pass_due(),
            DatapathHandles::Ipvs(ipvs) => {
                let warning_changed = self.parts.lru_tables.poll();
                let rules_changed = ipvs.invalidate_if_changed();
                if rules_changed {
                    self.parts.egress.distrust_flows();
                    self.parts.forwarding.distrust_table();
                }
                rules_changed || warning_changed
            }
        };
        let sweep_needs_pass = self.sweep_stale_flows();
        self.parts.encryption.poll() || datapath_changed || foreign_changed || sweep_needs_pass
    }

    /// Makes the kernel forget the flows that recent passes have outdated. Returns whether a pass is due.
    fn sweep_stale_flows(&mut self) -> bool {
        let needs_pass = match &mut self.parts.datapath {
            DatapathHandles::Ebpf(ebpf) => ebpf.move_udp_flows(),
            DatapathHandles::Ipvs(ipvs) => ipvs.move_udp_flows(),
        };
        self.parts.conntrack.sweep_if_due() || needs_pass
    }

    /// The flag to set when another program changes its packet filter.
    pub fn foreign_chains_changed(&self) -> Arc<AtomicBool> {
        self.parts.foreign_chains.changed_flag()
    }

    /// Handles such a change. Returns whether a pass is needed to update the status.
    pub fn recheck_foreign_chains(&mut self) -> bool {
        self.parts.encryption.probe_soon();
        self.parts.foreign_chains.recheck()
    }

    /// Counters of the data path that are not 0.
    pub fn counters(&mut self) -> Result<BTreeMap<String, u64>, KernelError> {
        let mut counters = match &mut self.parts.datapath {
            DatapathHandles::Ebpf(ebpf) => ebpf.counters()?,
            DatapathHandles::Ipvs(ipvs) => ipvs.counters()?,
        };
        if let Some(groups) = self.parts.datapath.groups() {
            counters.extend(groups.maps.counters()?);
        }
        Ok(counters)
    }

    /// Replaces the entries about colliding addresses in `problems` by ones that are no older than `max_age`.
    pub(crate) fn report_collisions(
        &mut self,
        config: &Config,
        intent: &Intent,
        max_age: Duration,
        problems: &mut Vec<Problem>,
    ) {
        let firewall = if self.parts.datapath.uses_shared_chains() {
            FirewallKind::Iptables
        } else {
            FirewallKind::Nftables
        };
        problems.retain(|problem| !self.parts.collisions.problems.contains(problem));
        self.parts.collisions.refresh(
            intent,
            firewall,
            &config.dns.resolv_conf,
            &self.parts.released.in_use,
            max_age,
        );
        problems.extend_from_slice(&self.parts.collisions.problems);
    }

    /// Removes all of netd's kernel objects.
    pub(crate) fn unload(mut self) -> Result<(), KernelError> {
        self.namespaces = NamespaceCache::default();
        self.task_namespaces.release_unwanted(&Default::default(), &Map::new());
        self.parts.rtnl.remove_floating_addresses(|_| true)?;
        // Syncing with no ports releases all reservations.
        let no_ports = PortSet::default();
        self.parts.reserved_ports.sync(&no_ports, Extent::All)?;
        let mut ignored_problems = Vec::new();
        self.parts.task_reserved_ports.sync(
            &no_ports,
            &Scope::All,
            &BTreeMap::new(),
            Extent::All,
            &mut ignored_problems,
        );
        match self.parts.datapath {
            DatapathHandles::Ebpf(ebpf) => ebpf.unload()?,
            DatapathHandles::Ipvs(ipvs) => ipvs.unload()?,
        }
        self.parts.conntrack.release_all();
        self.parts.guards.unload()?;
        self.parts.nat64.unload()?;
        self.parts.foreign_chains.remove_rules()?;
        self.sysctl_restore.restore_unwanted(&BTreeMap::new())?;
        self.parts.forwarding.remove_table()?;
        self.parts.encryption.remove()?;
        Ok(())
    }
}
