//! Reconciles the IPVS data path: network objects, then each sandbox's virtual servers and marking rules, then the
//! host's rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use cluster::view::EndpointIndex;
use kernel::{
    bpf::ipvs_flows::{self, FlowProgram},
    fabric::{self, Extent, OverlayKind},
    firewall::{Firewall, FirewallKind},
    ipvs::{self, Abilities},
    netns::{self, Netns, NetnsId},
};
use mesh::{
    MeshProblem,
    ipvs::{Family, IpvsStep, IpvsTable, Sandbox, Scheduler, lower, rules},
};
use model::{Proto, Vni, error::chain};
use netd_agent::datapath::RuleLocations;
use overlay::{DesiredOverlay, ObservedSandbox, names};

use crate::{
    conntrack::Conntrack,
    desired::{self, ViewInputs},
    outcome::{KernelError, PassInputs, PassOutcome, failures},
    rule_locations,
};

/// Kernel handles of the IPVS data path.
pub(crate) struct Ipvs {
    /// Folder of the sandboxes.
    folder: PathBuf,
    /// Folder of the flow program's pins.
    pins: PathBuf,
    /// Loaded for the node's first endpoint, since its maps take 32 MiB.
    flows: Option<FlowProgram>,
    offers: Abilities,
    host: NamespaceFirewall<rules::HostRules>,
    networks: BTreeMap<Vni, SandboxHandles>,
    /// Schedulers that the kernel lacks, with the number of virtual servers affected.
    replaced: BTreeMap<Scheduler, usize>,
    /// Published SCTP ports omitted because the packet filter cannot match SCTP.
    unmatched: Vec<MeshProblem>,
    conntrack: Conntrack,
    /// The last pass, if it had no problems.
    last: Option<CleanPass>,
    /// Forces the next pass to resync all objects.
    look: bool,
}

/// A pass without problems, after which the kernel matched the view.
struct CleanPass {
    basis: ViewInputs,
    desired: Arc<DesiredOverlay>,
    /// Networks whose sandbox exists.
    there: BTreeSet<Vni>,
    index: EndpointIndex,
}

/// Handles into a network's namespace. They keep it alive, so drop them before deleting it.
struct SandboxHandles {
    id: NetnsId,
    ipvs: ipvs::Ipvs,
    /// The cached IPVS table; `None` forces a read.
    table: Option<IpvsTable>,
    filter: NamespaceFirewall<rules::SandboxRules>,
}

/// The packet filter of a namespace.
struct NamespaceFirewall<T> {
    firewall: Firewall,
    /// The input of the installed rules; `None` forces a resync.
    holds: Option<T>,
}

impl Ipvs {
    /// Opens the data path in the calling thread's namespace. Nothing is written.
    pub(crate) fn open(folder: &Path, pins: &Path, offers: Abilities) -> Result<Ipvs, KernelError> {
        let host = NamespaceFirewall::open(&Netns::current()?)?;
        tracing::info!("data path opened: {offers}, rules in {}", host.firewall.kind());
        Ok(Ipvs {
            folder: folder.to_owned(),
            pins: pins.to_owned(),
            flows: None,
            offers,
            host,
            networks: BTreeMap::new(),
            replaced: BTreeMap::new(),
            unmatched: Vec::new(),
            conntrack: Conntrack::default(),
            last: None,
            look: true,
        })
    }

    /// Removes this data path's leftovers from the kernel. Returns the failures.
    pub(crate) fn remains(folder: &Path, pins: &Path) -> Result<Vec<String>, KernelError> {
        // Clean either kind of filter, since the kernel may have changed.
        let mut host = Firewall::open(&Netns::current()?)?;
        host.remove()?;
        host.remove_other()?;
        let shape = OverlayKind::Routed {
            folder,
            classifiers: true,
            program: None,
        };
        let round = fabric::reconcile_wanted(shape.want(&DesiredOverlay::default()), None, Extent::All)?;
        ipvs_flows::remove(pins)?;
        Ok(failures(&round))
    }

    /// Makes the next pass read the kernel instead of trusting its cached copy.
    pub(crate) fn forget_mirrors(&mut self) {
        if !self.replaced.is_empty()
            && let Ok(offers) = ipvs::probe()
        {
            // A missing module may have been loaded since.
            self.offers = offers;
        }
        if let Some(flows) = &mut self.flows {
            flows.forget_targets();
        }
        self.host.holds = None;
        for network in self.networks.values_mut() {
            (network.table, network.filter.holds) = (None, None);
        }
    }

    /// Whether another program changed our rules, so that a pass is due.
    pub(crate) fn is_disturbed(&mut self) -> bool {
        let mut any = self.host.is_disturbed();
        for network in self.networks.values_mut() {
            any |= network.filter.is_disturbed();
        }
        any
    }

    /// Whether our host rules are in chains shared with other programs.
    pub(crate) fn is_in_their_chains(&self) -> bool {
        self.host.firewall.kind() == FirewallKind::Iptables
    }

    pub(crate) fn locations(&self) -> RuleLocations {
        let of = |(vni, n): (&Vni, &SandboxHandles)| {
            let kind = n.filter.firewall.kind();
            (
                *vni,
                rule_locations::ipvs_network(&self.folder, *vni, kind, n.table.as_ref()),
            )
        };
        RuleLocations {
            host: Some(rule_locations::ipvs_host(self.host.firewall.kind())),
            networks: self.networks.iter().map(of).collect(),
        }
    }

    /// The non-zero IPVS counters of the current services.
    pub(crate) fn counters(&mut self) -> Result<BTreeMap<String, u64>, KernelError> {
        let mut sum = ipvs::Counted::default();
        for network in self.networks.values_mut() {
            sum += network.ipvs.counted()?;
        }
        let named = [
            ("ipvs_flows", sum.flows),
            ("ipvs_packets_to_backends", sum.packets_in),
            ("ipvs_packets_from_backends", sum.packets_out),
            ("ipvs_octets_to_backends", sum.octets_in),
            ("ipvs_octets_from_backends", sum.octets_out),
        ];
        let some = named.into_iter().filter(|(_, n)| *n > 0);
        Ok(some.map(|(name, n)| (name.to_owned(), n)).collect())
    }

    /// Makes the next pass resync all objects.
    pub(crate) fn look_again(&mut self) {
        self.look = true;
    }

    /// Removes this data path from the kernel.
    pub(crate) fn unload(&mut self) -> Result<(), KernelError> {
        self.networks.clear();
        self.last = None;
        self.host.holds = None;
        // Remove published ports first, while their targets still exist.
        self.host.firewall.remove()?;
        let wanted = self.shape().want(&DesiredOverlay::default());
        let round = fabric::reconcile_wanted(wanted, None, Extent::All)?;
        for failure in failures(&round) {
            tracing::warn!("{failure}");
        }
        self.flows = None;
        Ok(ipvs_flows::remove(&self.pins)?)
    }

    fn shape(&self) -> OverlayKind<'_> {
        OverlayKind::Routed {
            folder: &self.folder,
            classifiers: true,
            program: self.flows.as_ref().map(FlowProgram::id),
        }
    }

    /// Reads objects only if they should change or a resync is due ([`Self::look_again`]). After a clean pass, handles
    /// only changed services.
    pub(crate) fn pass(&mut self, world: &mut PassInputs<'_>, done: &mut PassOutcome) -> Result<(), KernelError> {
        let extent = match world.inputs.only_add {
            true => Extent::Additions,
            false => Extent::All,
        };
        // After any failure below, the next pass is a full one.
        let last = self.last.take().filter(|_| extent == Extent::All);
        let look = std::mem::replace(&mut self.look, false);
        let mut now = world.basis();
        let (desired, there) = match &last {
            Some(last) if !look && now.has_overlay_of(&last.basis) => {
                done.attached.clone_from(&last.basis.here.ifindex);
                (last.desired.clone(), last.there.clone())
            }
            _ => self.objects(world, extent, done)?,
        };
        done.mtu = desired.node.as_ref().map_or(0, |n| n.mtu);
        now.here.ifindex.clone_from(&done.attached);
        world.here.ifindex.clone_from(&done.attached);
        let mut same = last.filter(|last| last.desired == desired && last.there == there);
        let patched = same.as_mut().is_some_and(|last| self.patch(last, &now, done));
        if !patched {
            self.balance(world, &desired, &there, extent, done)?;
        }
        if extent == Extent::All && done.problems.is_empty() && done.endpoints.is_empty() {
            let index = same.filter(|_| patched).map(|last| last.index);
            self.last = Some(CleanPass {
                index: index.unwrap_or_else(|| EndpointIndex::new(&now.facts)),
                basis: now,
                desired,
                there,
            });
        }
        done.notes.extend(self.conntrack.problem()?);
        Ok(())
    }

    /// Applies the network objects. Returns the networks whose sandbox exists.
    fn objects(
        &mut self,
        world: &mut PassInputs<'_>,
        extent: Extent,
        done: &mut PassOutcome,
    ) -> Result<(Arc<DesiredOverlay>, BTreeSet<Vni>), KernelError> {
        let desired = desired::overlay_desired(world.intent, world.facts, &world.here, world.endpoints);
        if extent == Extent::All {
            self.let_go(&desired);
        }
        if self.flows.is_none() && (!desired.endpoints.is_empty() || self.pins.exists()) {
            self.flows = Some(FlowProgram::open(&self.pins)?);
        }
        let round = world.objects(self.shape().want(&desired), done)?;
        let sandboxes = &round.survey.observed.sandboxes;
        let space = |vni: Vni| match sandboxes.get(&names::sandbox(&self.folder, vni)) {
            Some(ObservedSandbox::Ours(space)) => Some(space),
            _ => None,
        };
        for (id, endpoint) in &desired.endpoints {
            if let Some(link) = space(endpoint.vni).and_then(|space| space.links.get(&names::veth(id)))
                && !done.endpoints.contains_key(id)
            {
                done.attached.insert(id.clone(), link.index);
            }
        }
        let there = desired.networks.keys().copied().filter(|vni| space(*vni).is_some());
        let there = there.collect();
        Ok((Arc::new(desired), there))
    }

    /// Applies all services and their marking rules.
    fn balance(
        &mut self,
        world: &PassInputs<'_>,
        desired: &DesiredOverlay,
        there: &BTreeSet<Vni>,
        extent: Extent,
        done: &mut PassOutcome,
    ) -> Result<(), KernelError> {
        let mut wanted = desired::mesh_wanted(world.intent, world.facts, &world.here, world.endpoints);
        self.unmatched.clear();
        let mut ports = wanted.services.values().flat_map(|s| &s.ports);
        if ports.any(|p| p.proto == Proto::Sctp) && !self.host.firewall.matches_sctp()? {
            self.unmatched = wanted.without_sctp();
        }
        done.notes.extend(self.unmatched.iter().map(|p| p.to_string()));
        let mut lowered = lower(&wanted);
        done.problems.extend(lowered.problems.iter().map(|p| p.to_string()));
        if let Some(flows) = &mut self.flows {
            let written = match extent {
                Extent::All => flows.set_targets(&lowered.targets),
                Extent::Additions => flows.add_targets(&lowered.targets),
            };
            match written {
                Ok(writes) => done.writes += writes as u64,
                Err(e) => done.problems.push(chain(&e)),
            }
        }
        self.replaced.clear();
        for sandbox in lowered.networks.values_mut() {
            self.settle(&mut sandbox.table);
        }
        done.notes.extend(self.replaced.iter().map(|(was, servers)| {
            format!(
                "this kernel's IPVS has no scheduler {was}: {servers} virtual servers have rr instead; hint: netd looks again within a minute after: modprobe ip_vs_{was}"
            )
        }));
        for (vni, rules) in desired::sandbox_rules(desired, &lowered) {
            if !there.contains(&vni) {
                continue;
            }
            let sandbox = lowered.networks.remove(&vni).unwrap_or_default();
            if let Err(e) = self.network(vni, sandbox, rules, extent, done) {
                self.networks.remove(&vni);
                done.problems.push(format!("network {vni}: {}", chain(&e)));
            }
        }
        let rules = desired::host_rules(desired, &lowered, &world.here);
        done.writes += self.host.apply(rules, extent, |host| host.rules())?;
        Ok(())
    }

    /// Fast path for changes of backends only, which affect no rule. Returns `false` if a full pass is needed.
    fn patch(&mut self, last: &mut CleanPass, now: &ViewInputs, done: &mut PassOutcome) -> bool {
        let is_held = |n: &SandboxHandles| n.table.is_some() && n.filter.holds.is_some();
        let mut networks = last.there.iter().map(|vni| self.networks.get(vni));
        let all_held = self.host.holds.is_some() && networks.all(|n| n.is_some_and(is_held));
        if !all_held || !self.replaced.is_empty() || !self.unmatched.is_empty() {
            return false;
        }
        let Some(services) = now.services_changed(&last.basis) else {
            return false;
        };
        let services = last.index.follow(&last.basis.facts, &now.facts, services);
        if services.services.is_empty() {
            return true;
        }
        let mut before = lower(&last.basis.mesh_wanted_of(&services));
        let mut after = lower(&now.mesh_wanted_of(&services));
        if !before.differs_in_backends_alone(&after) {
            return false;
        }
        for sandbox in before.networks.values_mut().chain(after.networks.values_mut()) {
            self.settle(&mut sandbox.table);
        }
        if !self.replaced.is_empty() {
            return false;
        }
        for (vni, after) in after.networks {
            let before = before.networks.remove(&vni).unwrap_or_default();
            let Some(network) = self.networks.get_mut(&vni) else {
                continue;
            };
            let Some(mut held) = network.table.take() else {
                continue;
            };
            let (before, after) = (before.table_after(&held), after.table_after(&held));
            if network.tell(vni, &before, &after, Extent::All, done) {
                held.services.extend(after.services);
                network.table = Some(held);
            }
        }
        true
    }

    /// Closes the handles of unwanted or vanished sandboxes. An open handle keeps a namespace and its VXLAN device
    /// alive.
    fn let_go(&mut self, desired: &DesiredOverlay) {
        let folder = &self.folder;
        self.networks.retain(|vni, network| {
            let there = || Netns::open(&names::sandbox(folder, *vni)).is_ok_and(|n| n.id() == network.id);
            desired.networks.contains_key(vni) && there()
        });
    }

    /// Adapts the table to what this kernel supports.
    fn settle(&mut self, table: &mut IpvsTable) {
        if !self.offers.ipv6 {
            table.services.retain(|key, _| key.family == Family::V4);
        }
        for (_, was) in table.settle_for(&self.offers.schedulers) {
            *self.replaced.entry(was).or_default() += 1;
        }
    }

    /// Applies one sandbox: virtual servers first, then the rules that mark packets for them.
    fn network(
        &mut self,
        vni: Vni,
        sandbox: Sandbox,
        rules: rules::SandboxRules,
        extent: Extent,
        done: &mut PassOutcome,
    ) -> Result<(), KernelError> {
        let network = match self.networks.entry(vni) {
            std::collections::btree_map::Entry::Occupied(held) => held.into_mut(),
            std::collections::btree_map::Entry::Vacant(free) => {
                let netns = Netns::open(&names::sandbox(&self.folder, vni))?;
                free.insert(SandboxHandles {
                    id: netns.id(),
                    ipvs: netns::run_in(&netns, ipvs::Ipvs::open)??,
                    table: None,
                    filter: NamespaceFirewall::open(&netns)?,
                })
            }
        };
        let seen = match network.table.take() {
            Some(seen) => seen,
            None => network.ipvs.observe()?,
        };
        let table = sandbox.table_after(&seen);
        if table == seen || network.tell(vni, &seen, &table, extent, done) {
            network.table = Some(table);
        }
        done.writes += network.filter.apply(rules, extent, |sandbox| sandbox.rules())?;
        Ok(())
    }
}

impl SandboxHandles {
    /// Applies the difference between two tables. Returns whether IPVS now holds `wanted`.
    fn tell(&mut self, vni: Vni, seen: &IpvsTable, wanted: &IpvsTable, extent: Extent, done: &mut PassOutcome) -> bool {
        let mut steps = mesh::ipvs::plan(seen, wanted);
        if extent == Extent::Additions {
            steps.retain(adds);
        }
        for step in &steps {
            tracing::debug!("network {vni}: {step:?}");
        }
        let report = self.ipvs.apply(&steps);
        done.writes += report.done as u64;
        let failed = report.failed.iter();
        done.problems
            .extend(failed.map(|(step, e)| format!("network {vni}, {step:?}: {}", chain(e))));
        report.failed.is_empty() && extent == Extent::All
    }
}

/// Whether a step takes nothing away and replaces nothing.
fn adds(step: &IpvsStep) -> bool {
    matches!(
        step,
        IpvsStep::SetService { new: true, .. } | IpvsStep::SetDest { new: true, .. }
    )
}

impl<T: PartialEq> NamespaceFirewall<T> {
    fn open(netns: &Netns) -> Result<Self, KernelError> {
        Ok(NamespaceFirewall {
            firewall: Firewall::open(netns)?,
            holds: None,
        })
    }

    /// Installs the rules for `wanted`. Returns the number of writes.
    fn apply(&mut self, wanted: T, extent: Extent, rules: impl Fn(&T) -> rules::Rules) -> Result<u64, KernelError> {
        if self.holds.as_ref() == Some(&wanted) {
            return Ok(0);
        }
        // A possibly stale view must not replace existing rules.
        if extent == Extent::Additions && self.firewall.is_there()? {
            return Ok(0);
        }
        let wrote = match self.holds.take() {
            Some(_) => self.firewall.update(&rules(&wanted))?,
            None => self.firewall.apply(&rules(&wanted))?,
        };
        self.holds = Some(wanted);
        Ok(u64::from(wrote))
    }

    fn is_disturbed(&mut self) -> bool {
        let changed = self.firewall.changed().unwrap_or(true);
        if changed {
            self.holds = None;
        }
        changed
    }
}
