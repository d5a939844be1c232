//! Reconciles the IPVS data path: network objects, then each sandbox's virtual servers and marking rules, then the
//! host's rules.
//!
//! A sandbox is the network namespace that holds one overlay network's VXLAN device and IPVS table. A small eBPF
//! program, the flow program, returns replies. This file has the full pass, and [`incremental`] the cheaper updates.

mod incremental;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    path::{Path, PathBuf},
    time::Instant,
};

use kernel::{
    bpf::ipvs_flows::{self, FlowProgram},
    fabric::{self, Extent, OverlayKind},
    firewall::{Firewall, FirewallKind},
    ipvs::{self, Abilities},
    netns::{self, Netns, NetnsId},
};
use mesh::{
    MeshProblem,
    ipvs::{Destinations, Family, IpvsTable, Lowered, Sandbox, Scheduler, lower, rules},
    stale::ForwardedPorts,
};
use model::{Vni, error::chain};
use netd_agent::datapath::RuleLocations;
use overlay::{DesiredOverlay, ObservedSandbox, names};

use crate::{
    collisions,
    conntrack::Conntrack,
    desired::{self, MeshFollower, ViewInputs},
    error::KernelError,
    held_overlay::HeldOverlay,
    multicast::GroupHandles,
    outcome::{PassOutcome, failed_steps},
    pass_inputs::PassInputs,
    rule_locations,
    stale::{LeavingBackends, NewUdpPorts},
};

/// Kernel handles of the IPVS data path.
pub(crate) struct Ipvs {
    /// Folder of the sandboxes.
    netns_dir: PathBuf,
    /// Folder of the flow program's pins.
    pin_dir: PathBuf,
    /// Loaded for the node's first endpoint or published port, since its maps take about 78 MiB.
    flows: Option<FlowProgram>,
    abilities: Abilities,
    host: NamespaceFirewall<rules::HostRules>,
    /// The last result of [`Self::take_changed_ports`].
    reported_ports: Option<ForwardedPorts>,
    networks: BTreeMap<Vni, SandboxHandles>,
    /// Schedulers that the kernel lacks, with the number of virtual servers affected.
    missing_schedulers: BTreeMap<Scheduler, usize>,
    /// Published SCTP ports omitted because the packet filter cannot match SCTP.
    omitted_sctp_ports: Vec<MeshProblem>,
    conntrack: Conntrack,
    /// The last pass, if it had no problems.
    last_clean: Option<CleanPass>,
    services: Option<AppliedServices>,
    /// Forces the next pass to resync all objects.
    resync_due: bool,
}

/// Exists while all services and rules match the view of `mesh`.
struct AppliedServices {
    mesh: MeshFollower,
    /// The IPVS configuration without its backends, which is all that the rules depend on.
    outline: Lowered,
}

/// A pass without problems, after which the kernel matched the view.
struct CleanPass {
    view: ViewInputs,
    overlay: HeldOverlay,
    /// Networks whose sandbox exists.
    sandboxes_present: BTreeSet<Vni>,
}

/// Handles into a network's namespace. They keep it alive, so drop them before deleting it.
struct SandboxHandles {
    id: NetnsId,
    ipvs: ipvs::Ipvs,
    /// The cached IPVS table; `None` forces a read.
    table: Option<IpvsTable>,
    leaving: LeavingBackends,
    new_ports: NewUdpPorts,
    filter: NamespaceFirewall<rules::SandboxRules>,
}

/// The packet filter of a namespace.
struct NamespaceFirewall<T> {
    firewall: Firewall,
    /// The input of the installed rules; `None` forces a resync.
    installed: Option<T>,
    /// Set at the start and by each write, until the sweep of stale flows has heard of it.
    has_changed: bool,
    /// The same for a write over unknown rules, which may have misled any flow.
    was_repaired: bool,
}

impl Ipvs {
    /// Opens the data path in the calling thread's namespace. Nothing is written.
    pub(crate) fn open(netns_dir: &Path, pin_dir: &Path, abilities: Abilities) -> Result<Ipvs, KernelError> {
        let host = NamespaceFirewall::open(&Netns::current()?)?;
        tracing::info!("data path opened: {abilities}, rules in {}", host.firewall.kind());
        Ok(Ipvs {
            netns_dir: netns_dir.to_owned(),
            pin_dir: pin_dir.to_owned(),
            flows: None,
            abilities,
            host,
            reported_ports: None,
            networks: BTreeMap::new(),
            missing_schedulers: BTreeMap::new(),
            omitted_sctp_ports: Vec::new(),
            conntrack: Conntrack::default(),
            last_clean: None,
            services: None,
            resync_due: true,
        })
    }

    /// Removes this data path's leftovers from the kernel. Returns the failures.
    pub(crate) fn remove_leftovers(netns_dir: &Path, pin_dir: &Path) -> Result<Vec<String>, KernelError> {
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

    /// Makes the next pass read the kernel instead of trusting its cached copy.
    pub(crate) fn invalidate_caches(&mut self) {
        if self.abilities.missing_schedulers().next().is_some()
            && let Ok(abilities) = ipvs::probe()
        {
            // A missing module may have been loaded since.
            self.abilities = abilities;
        }
        if let Some(flows) = &mut self.flows {
            flows.mark_stale();
        }
        self.host.installed = None;
        for network in self.networks.values_mut() {
            network.table = None;
            network.filter.installed = None;
        }
    }

    /// Forgets the cached rules that another program has changed. Returns whether a pass is due for them.
    pub(crate) fn invalidate_if_changed(&mut self) -> bool {
        let mut changed = self.host.invalidate_if_changed();
        for network in self.networks.values_mut() {
            changed |= network.filter.invalidate_if_changed();
        }
        changed
    }

    /// Returns the ports that the host forwards, if they have changed or were repaired since the last call.
    pub(crate) fn take_changed_ports(&mut self) -> Option<ForwardedPorts> {
        let rules = self.host.installed.as_ref()?;
        if !std::mem::take(&mut self.host.has_changed) {
            return None;
        }

        let ports = ForwardedPorts::new(&rules.published, &rules.ranges);
        let was_repaired = std::mem::take(&mut self.host.was_repaired);
        let former = self.reported_ports.replace(ports.clone());
        (was_repaired || former != self.reported_ports).then_some(ports)
    }

    /// Removes the backends that are due to lose their UDP flows. Returns whether that failed, so that a pass is due.
    pub(crate) fn move_udp_flows(&mut self) -> bool {
        let mut has_failed = false;
        for (vni, network) in &mut self.networks {
            let Some(table) = &mut network.table else { continue };
            if let Some(rules) = &network.filter.installed {
                if std::mem::take(&mut network.filter.has_changed) {
                    network.new_ports.note_rules(rules);
                }
                let sandbox = names::sandbox(&self.netns_dir, *vni);
                if !network.new_ports.move_flows(&sandbox, rules, table, &mut network.ipvs) {
                    network.table = None;
                    has_failed = true;
                    continue;
                }
            }

            let steps = network.leaving.take_due(table, Instant::now());
            for step in &steps {
                tracing::debug!("network {vni}, moving UDP flows: {step:?}");
            }

            if let Some((step, e)) = network.ipvs.apply(&steps).failed.first() {
                tracing::warn!("network {vni}, {step:?}: {}", chain(e));
                network.table = None;
                has_failed = true;
            }
        }
        has_failed
    }

    /// Whether our host rules are in chains shared with other programs.
    pub(crate) fn uses_shared_chains(&self) -> bool {
        self.host.firewall.kind() == FirewallKind::Iptables
    }

    /// Describes where operators find the data path in the kernel.
    pub(crate) fn locations(&self, tunnel: overlay::TunnelKind) -> RuleLocations {
        let locate_network = |(vni, handles): (&Vni, &SandboxHandles)| {
            let kind = handles.filter.firewall.kind();
            (
                *vni,
                rule_locations::ipvs_network(&self.netns_dir, *vni, kind, handles.table.as_ref(), tunnel),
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

    /// Makes the next pass resync all objects.
    pub(crate) fn request_resync(&mut self) {
        self.resync_due = true;
    }

    /// Removes this data path from the kernel.
    pub(crate) fn unload(&mut self) -> Result<(), KernelError> {
        self.networks.clear();
        self.last_clean = None;
        self.services = None;
        self.host.installed = None;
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

    /// Brings the network objects up to date, and then the services.
    ///
    /// After a clean pass, each of the two stages first tries to write only what has changed since. If that is not
    /// possible, it plans everything. [`Self::request_resync`] forces that for the objects.
    pub(crate) fn pass(&mut self, pass: &mut PassInputs<'_>, outcome: &mut PassOutcome) -> Result<(), KernelError> {
        let extent = if pass.inputs.only_add {
            Extent::Additions
        } else {
            Extent::All
        };
        // The records of the last pass return to `self` only on success, so a full pass follows any failure.
        let mut last = self.last_clean.take();
        // Incremental updates also remove entries, which `only_add` forbids.
        if extent == Extent::Additions {
            last = None;
        }
        // A node without endpoints adopts an earlier run's flow program, and loads it for a published port. If that
        // fails, the node still forwards all flows that do not collide.
        if self.flows.is_none() && (self.pin_dir.exists() || pass.intent.services.values().any(has_published_port)) {
            match FlowProgram::open(&self.pin_dir) {
                Ok(flows) => self.flows = Some(flows),
                Err(e) => outcome.problems.push(chain(&e)),
            }
            last = None;
        }
        let resync = std::mem::take(&mut self.resync_due);
        let services = self.services.take();
        let mut now = pass.view();

        let (overlay, sandboxes_present) = if !resync
            && let Some(last) = &mut last
            && let Some(overlay) = self.follow_overlay(last, &now, pass, outcome)
        {
            (overlay, last.sandboxes_present.clone())
        } else {
            self.apply_objects(pass, extent, outcome)?
        };
        let desired = &overlay.desired;
        outcome.mtu = desired.node.as_ref().map_or(0, |node| node.mtu);
        now.host.ifindex.clone_from(&outcome.attached);
        pass.host.ifindex.clone_from(&outcome.attached);

        let followed = match last.zip(services) {
            Some((last, services))
                if last.sandboxes_present == sandboxes_present && self.can_follow_services(&sandboxes_present) =>
            {
                self.follow_services(services, &now, &last.overlay.desired, desired, outcome)
            }
            _ => None,
        };
        let services = match followed {
            Some(services) => services,
            None => {
                let mesh = MeshFollower::new(now.clone());
                let outline = self.apply_balancing(pass, mesh.whole(), desired, &sandboxes_present, extent, outcome)?;
                AppliedServices { mesh, outline }
            }
        };

        if extent == Extent::All && outcome.is_clean() {
            self.services = Some(services);
            self.last_clean = Some(CleanPass {
                view: now,
                overlay,
                sandboxes_present,
            });
        }
        outcome.warnings.extend(self.conntrack.warning()?);
        outcome.warnings.extend(self.host.firewall.omissions());
        outcome
            .warnings
            .extend(collisions::reserved_device_names(&pass.host.ingress_devices));
        Ok(())
    }

    /// Reads and corrects all network objects. Returns the resulting overlay, and the networks whose sandbox exists.
    fn apply_objects(
        &mut self,
        pass: &mut PassInputs<'_>,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> Result<(HeldOverlay, BTreeSet<Vni>), KernelError> {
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
                Err(e) => outcome.problems.push(chain(&e)),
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
    fn write_gateways(
        &mut self,
        desired: &DesiredOverlay,
        devices: &overlay::ObservedObjects,
        extent: Extent,
    ) -> Result<u64, KernelError> {
        let Some(flows) = &mut self.flows else { return Ok(0) };
        let rows = overlay::ipvs::gateway_rows(desired, devices, &self.netns_dir);
        Ok(match extent {
            Extent::All => flows.set_gateways(&rows)?,
            Extent::Additions => flows.add_gateways(&rows)?,
        })
    }

    /// Loads the flow program once a device needs it.
    fn open_flow_program_if_needed(&mut self, desired: &DesiredOverlay) -> Result<(), KernelError> {
        let is_needed = !desired.endpoints.is_empty() || desired.protection.stamping_device().is_some();
        if self.flows.is_none() && is_needed {
            self.flows = Some(FlowProgram::open(&self.pin_dir)?);
            // The new maps need all services, not only the changed ones.
            self.host.installed = None;
        }
        Ok(())
    }

    /// Installs the check of tasks' source addresses in sandboxes that are about to get their first task, before
    /// its veth exists. Returns the number of writes.
    fn guard_first_tasks(&mut self, desired: &DesiredOverlay, extent: Extent) -> Result<u64, KernelError> {
        let mut writes = 0;
        for endpoint in desired.endpoints.values() {
            if let Some(SandboxHandles { filter, .. }) = self.networks.get_mut(&endpoint.vni)
                && let Some(mut wanted) = filter.installed.as_ref().filter(|rules| rules.is_vacant).cloned()
            {
                wanted.is_vacant = false;
                writes += filter.apply(wanted, extent, |sandbox| sandbox.rules())?;
            }
        }
        Ok(writes)
    }

    /// Applies all services and their marking rules. Returns their outline.
    fn apply_balancing(
        &mut self,
        pass: &PassInputs<'_>,
        mut wanted: mesh::DesiredMesh,
        desired: &DesiredOverlay,
        sandboxes_present: &BTreeSet<Vni>,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> Result<Lowered, KernelError> {
        self.omitted_sctp_ports.clear();
        if wanted.has_sctp() && !self.host.firewall.matches_sctp()? {
            self.omitted_sctp_ports = wanted.remove_sctp_ports();
        }
        outcome
            .warnings
            .extend(self.omitted_sctp_ports.iter().map(|problem| problem.to_string()));

        let mut lowered = lower(&wanted);
        outcome.record_mesh(&lowered.problems);
        self.apply_targets(&lowered, extent, outcome);
        self.apply_destinations(&wanted, &lowered, extent, outcome);

        self.adapt_all_to_kernel(&mut lowered, outcome);

        let outline = lowered.outline();
        for (vni, rules) in desired::sandbox_rules(desired, &lowered) {
            if !sandboxes_present.contains(&vni) {
                continue;
            }
            let sandbox = lowered.networks.remove(&vni).unwrap_or_default();
            if let Err(e) = self.apply_sandbox(vni, sandbox, rules, extent, outcome) {
                // The next pass reopens the sandbox, and reads it afresh.
                self.networks.remove(&vni);
                outcome.problems.push(format!("network {vni}: {}", chain(&e)));
            }
        }

        let rules = desired::host_rules(desired, &lowered, &pass.host);
        outcome.writes += self.host.apply(rules, extent, |host| host.rules())?;
        Ok(outline)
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
            Err(e) => outcome.problems.push(chain(&e)),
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
                    Err(e) => outcome.problems.push(chain(&e)),
                }
            }
        }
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
            outcome.warnings.push(model::hint::inline(&message, &hint));
        }
    }

    /// Adapts the table to what this kernel supports, and counts the replacements in `missing_schedulers`.
    fn adapt_to_kernel(&mut self, table: &mut IpvsTable) {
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

    /// Applies one sandbox: virtual servers first, then the rules that mark packets for them.
    fn apply_sandbox(
        &mut self,
        vni: Vni,
        sandbox: Sandbox,
        rules: rules::SandboxRules,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> Result<(), KernelError> {
        let network = match self.networks.entry(vni) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(free) => {
                let netns = Netns::open(&names::sandbox(&self.netns_dir, vni))?;
                free.insert(SandboxHandles {
                    id: netns.id(),
                    ipvs: netns::run_in(&netns, ipvs::Ipvs::open)??,
                    table: None,
                    leaving: LeavingBackends::default(),
                    new_ports: NewUdpPorts::default(),
                    filter: NamespaceFirewall::open(&netns)?,
                })
            }
        };

        let observed = match network.table.take() {
            Some(observed) => observed,
            None => network.ipvs.observe()?,
        };
        let table = network.leaving.plan_table(sandbox, &observed, Instant::now());
        if table == observed || network.apply_table(vni, &observed, &table, extent, outcome) {
            network.table = Some(table);
        }
        outcome.writes += network.filter.apply(rules, extent, |sandbox| sandbox.rules())?;
        Ok(())
    }
}

fn has_published_port(service: &model::intent::Service) -> bool {
    !service.ports.is_empty() || !service.spec.fields.port_ranges.is_empty()
}

impl SandboxHandles {
    /// Applies the difference between two tables. Returns whether IPVS now holds `wanted`.
    fn apply_table(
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
            .extend(failed.map(|(step, e)| format!("network {vni}, {step:?}: {}", chain(e))));
        report.failed.is_empty() && extent == Extent::All
    }
}

impl<T: PartialEq> NamespaceFirewall<T> {
    fn open(netns: &Netns) -> Result<Self, KernelError> {
        Ok(NamespaceFirewall {
            firewall: Firewall::open(netns)?,
            installed: None,
            has_changed: true,
            was_repaired: false,
        })
    }

    /// Installs the rules for `wanted`. Returns the number of writes.
    fn apply(&mut self, wanted: T, extent: Extent, rules: impl Fn(&T) -> rules::Rules) -> Result<u64, KernelError> {
        if self.installed.as_ref() == Some(&wanted) {
            return Ok(0);
        }
        // A possibly stale view must not replace existing rules.
        if extent == Extent::Additions && self.firewall.has_rules()? {
            return Ok(0);
        }

        let was_unknown = self.installed.is_none();
        let wrote = match self.installed.take() {
            Some(_) => self.firewall.update(&rules(&wanted))?,
            None => self.firewall.apply(&rules(&wanted))?,
        };
        self.installed = Some(wanted);
        self.has_changed |= wrote;
        self.was_repaired |= wrote && was_unknown;
        Ok(u64::from(wrote))
    }

    /// Forgets the installed rules and returns true if another program has changed them, or if the check fails.
    fn invalidate_if_changed(&mut self) -> bool {
        let changed = self.firewall.changed().unwrap_or(true);
        if changed {
            self.installed = None;
        }
        changed
    }
}
