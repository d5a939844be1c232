//! Reconciles the eBPF data path: network objects, programs, and the overlay and balancing maps.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::{Path, PathBuf},
};

use cluster::view::EndpointIndex;
use ebpf_abi::{
    Backend, MemberVal, NodeCfg, RouteKey, RouteVal, SvcKey, SvcVal, flow_counters::SAMPLING_SHIFT,
    options::SVC_LEAST_LOADED, underlay::CFG_L3_DEVICES,
};
use kernel::{
    bpf::{self, Attached, BpfError, DataPath, Hook},
    fabric::{self, OverlayKind},
};
use mesh::ebpf::{AppliedMaps, MapStep, ObservedMaps};
use model::{Intent, api::DatapathLocation, error::chain, intent::Service};
use netd_agent::{
    datapath::RuleLocations,
    host::{self, Host},
};

use crate::{
    desired::{self, ViewInputs},
    map_growth::MapGrowth,
    network_timeouts::NetworkTimeouts,
    outcome::{KernelError, PassInputs, PassOutcome, failures},
    rule_locations,
};

/// Index of the loopback in every namespace (LOOPBACK_IFINDEX of linux/net_namespace.h).
const LO: u32 = 1;

/// Kernel handles of the eBPF data path.
pub(crate) struct Ebpf {
    bpffs: PathBuf,
    /// Directory of the IPVS data path's sandboxes.
    folder: PathBuf,
    /// `None` once unloaded.
    path: Option<DataPath>,
    growth: MapGrowth,
    stale: bool,
    timeouts: NetworkTimeouts,
    /// The last pass, if it had no problems.
    last: Option<CleanPass>,
    /// Forces the next pass to resync all objects.
    look: bool,
}

/// A pass without problems, after which the kernel matched the view.
struct CleanPass {
    basis: ViewInputs,
    mtu: u16,
    /// Warnings about the objects.
    notes: Vec<String>,
    index: EndpointIndex,
    held: AppliedMaps,
}

impl Ebpf {
    /// Opens the data path in the calling thread's namespace, adopting existing pins under `bpffs`.
    pub(crate) fn open(bpffs: &Path, folder: &Path, growth: MapGrowth) -> Result<Ebpf, KernelError> {
        Ok(Ebpf {
            bpffs: bpffs.to_owned(),
            folder: folder.to_owned(),
            path: Some(growth.open(bpffs)?),
            growth,
            stale: false,
            timeouts: NetworkTimeouts::default(),
            last: None,
            look: true,
        })
    }

    /// Makes the next pass read the maps instead of trusting its cached copy.
    pub(crate) fn forget_mirrors(&mut self) {
        self.stale = true;
        self.growth.forget_failure();
    }

    /// Whether [`Self::must_grow`] must be polled.
    pub(crate) fn awaits_traffic(&self) -> bool {
        self.path.as_ref().is_some_and(|dp| self.growth.awaits_traffic(dp))
    }

    /// Whether the next pass will take a step to enlarge the maps of flows.
    pub(crate) fn must_grow(&self) -> bool {
        self.path.as_ref().is_some_and(|dp| self.growth.is_due(dp))
    }

    /// Makes the next pass resync all objects.
    pub(crate) fn look_again(&mut self) {
        self.look = true;
    }

    /// Counters that are not 0.
    pub(crate) fn counters(&self) -> Result<BTreeMap<String, u64>, KernelError> {
        let Some(dp) = &self.path else {
            return Ok(BTreeMap::new());
        };
        Ok(dp
            .counters()?
            .into_iter()
            .filter(|(_, n)| *n > 0)
            .map(|(name, n)| (name.to_owned(), n))
            .collect())
    }

    pub(crate) fn locations(&self, intent: &Intent) -> RuleLocations {
        let Some(path) = &self.path else {
            return RuleLocations::default();
        };
        let location = rule_locations::ebpf(&self.bpffs, path.sizes());
        let of = |network| DatapathLocation {
            kept: Some(self.timeouts.of(network)),
            ..location.clone()
        };
        RuleLocations {
            networks: intent.networks.iter().map(|(name, n)| (n.vni, of(name))).collect(),
            host: Some(location),
        }
    }

    /// Removes this data path's leftovers from the kernel. Returns the failures.
    pub(crate) fn remains(bpffs: &Path) -> Result<Vec<String>, KernelError> {
        // Remove programs first, while their targets still exist.
        bpf::remove(bpffs)?;
        Ok(failures(&fabric::reconcile(&overlay::DesiredOverlay::default())?))
    }

    /// Removes this data path from the kernel.
    pub(crate) fn unload(&mut self) -> Result<(), KernelError> {
        self.last = None;
        let round = fabric::reconcile(&overlay::DesiredOverlay::default())?;
        for failure in failures(&round) {
            tracing::warn!("{failure}");
        }
        if let Some(mut dp) = self.path.take() {
            self.growth.finish(&mut dp, &mut PassOutcome::default());
            dp.unload()?;
        }
        Ok(())
    }

    /// Applies links, addresses, routes, neighbours, sysctls and the filter; then local endpoints, remote routes and
    /// balancing, in that order. Reads objects only if they should change or a resync is due ([`Self::look_again`]).
    /// After a clean pass, handles only changed services.
    pub(crate) fn pass(&mut self, world: &mut PassInputs<'_>, done: &mut PassOutcome) -> Result<(), KernelError> {
        if self.path.is_none() {
            self.path = Some(self.growth.open(&self.bpffs)?);
        }
        let Some(dp) = self.path.as_mut() else {
            return Ok(());
        };
        let only_add = world.inputs.only_add;
        let again = std::mem::take(&mut self.stale);
        let look = std::mem::take(&mut self.look);
        // After any failure below, the next pass is a full one.
        let mut last = self.last.take().filter(|_| !only_add && !again);
        if again {
            refresh(dp)?;
        }
        let timeouts = self.timeouts.follow(world.intent);
        if !only_add {
            done.writes += u64::from(!dp.balancing.timeouts.sync(&timeouts)?.is_empty());
        }
        let same = last.as_ref().filter(|last| {
            world.here.direct = last.basis.here.direct;
            !look && world.basis().has_ground_of(&last.basis)
        });
        let notes = match same {
            Some(last) => {
                done.mtu = last.mtu;
                done.attached.clone_from(&last.basis.here.ifindex);
                done.writes += vips(dp, &last.basis.intent, world.intent)?;
                last.notes.clone()
            }
            None => objects(dp, &self.folder, world, only_add, done)?,
        };
        done.notes.extend_from_slice(&notes);
        world.here.ifindex.clone_from(&done.attached);
        let now = world.basis();
        let patched = match &mut last {
            Some(last) => last.patch(dp, &now, done)?,
            None => false,
        };
        let services_went = last.as_ref().is_some_and(|last| {
            let mut changes = last.basis.intent.services.diff(&now.intent.services);
            changes.any(|(_, _, is)| is.is_none())
        });
        let kept = match last.filter(|_| patched) {
            Some(last) => Some((last.index, last.held)),
            None => {
                let wanted = desired::mesh_wanted(world.intent, world.facts, &world.here, world.endpoints);
                let observed = balance(dp, &mut self.growth, &wanted, only_add, done)?;
                let clean = !only_add && done.problems.is_empty();
                clean.then(|| (EndpointIndex::new(&now.facts), AppliedMaps::new(&wanted, observed)))
            }
        };
        if services_went {
            // The next service may get the same index.
            dp.sweep_flow_counters()?;
        }
        self.growth.follow_traffic(dp, done);
        if let Some((index, held)) = kept.filter(|_| done.problems.is_empty() && done.endpoints.is_empty()) {
            self.last = Some(CleanPass {
                basis: now,
                mtu: done.mtu,
                notes,
                index,
                held,
            });
        }
        Ok(())
    }
}

/// A warning if networks need IPv6 and the kernel lacks it. It does not block convergence, since only a reboot can fix
/// it.
fn without_ipv6(intent: &Intent) -> Option<String> {
    let asked = intent.networks.iter().filter(|(_, n)| n.subnet6.is_some());
    let names: Vec<&str> = asked.map(|(name, _)| name.as_str()).collect();
    let some = names.first()?;
    let all = match names.len() {
        1 => (*some).to_owned(),
        n => format!("{some} and {} more", n - 1),
    };
    Some(format!(
        "this host's kernel runs without IPv6, so its tasks have IPv4 alone on the network {all}; hint: take ipv6.disable=1 off the kernel's command line (cat /proc/cmdline), and restart the host"
    ))
}

impl CleanPass {
    /// Updates only the changed services. Returns `false` if a full pass is needed.
    fn patch(&mut self, dp: &mut DataPath, now: &ViewInputs, done: &mut PassOutcome) -> Result<bool, KernelError> {
        let Some(services) = now.services_changed(&self.basis) else {
            return Ok(false);
        };
        let services = self.index.follow(&self.basis.facts, &now.facts, services);
        if services.services.is_empty() {
            return Ok(true);
        }
        let (before, after) = (self.basis.mesh_wanted_of(&services), now.mesh_wanted_of(&services));
        let Some(steps) = self.held.plan(&before, &after) else {
            return Ok(false);
        };
        for step in &steps {
            done.writes += write(dp, step)?;
            self.held.apply(step);
        }
        Ok(true)
    }
}

/// Applies network objects, local endpoints and remote routes. Returns warnings for the operator.
fn objects(
    dp: &mut DataPath,
    folder: &Path,
    world: &mut PassInputs<'_>,
    only_add: bool,
    done: &mut PassOutcome,
) -> Result<Vec<String>, KernelError> {
    let mut notes = Vec::new();
    // If in doubt, send every packet through the host's stack, so that IPsec policies apply.
    let transforms = kernel::xfrm::has_policies().unwrap_or_else(|e| {
        done.problems.push(chain(&e));
        true
    });
    world.here.direct = !transforms;
    let desired = desired::overlay_desired(world.intent, world.facts, &world.here, world.endpoints);
    done.mtu = desired.node.as_ref().map_or(0, |n| n.mtu);
    if !host::has_ipv6() {
        notes.extend(without_ipv6(world.intent));
    }
    let shape = OverlayKind::Programs { folder };
    let round = world.objects(shape.want(&desired), done)?;
    let observed = &round.survey.observed;
    let mut rows = overlay::rows(&desired, observed);
    let l3_devices = world.seen.l3_devices.iter().map(|index| (*index, 1)).collect();
    done.writes += wrote(dp.l3_devices.sync(&l3_devices)?);
    if let Some(config) = rows.config.as_mut().filter(|_| !l3_devices.is_empty()) {
        config.flags |= CFG_L3_DEVICES;
    }
    if let Some(config) = rows.config {
        done.writes += u64::from(dp.set_config(NodeCfg {
            object: dp.config().object,
            flags: config.flags | u32::from(world.inputs.config.metrics.sampling) << SAMPLING_SHIFT,
            ..config
        })?);
    }
    done.writes += rows_into(dp, &rows, only_add)?;
    if rows.config.is_some() {
        done.writes += attach(dp, &rows, &world.seen, observed, only_add, &mut done.problems)?;
        notes.extend(dp.behind().iter().map(|index| {
            let mut links = observed.host.links.iter();
            let name = links.find(|(_, l)| l.index == *index).map_or("?", |(name, _)| name);
            format!(
                "the first tc filter of device {name} is another program's, and what it accepts does not reach netd: published ports may be dead there; hint: give that filter a priority above 1: tc filter show dev {name} ingress"
            )
        }));
    }
    for id in desired.endpoints.keys() {
        let there = observed
            .host_index(&overlay::names::veth(id))
            .filter(|i| rows.ep_config.contains_key(i));
        if let Some(index) = there
            && !done.endpoints.contains_key(id)
        {
            done.attached.insert(id.clone(), index);
        }
    }
    Ok(notes)
}

/// Updates the VIP routes that differ between two intents. Returns the number of writes.
fn vips(dp: &mut DataPath, before: &Intent, now: &Intent) -> Result<u64, BpfError> {
    let routes = |intent: &Intent, service: Option<&Service>| -> BTreeMap<RouteKey, RouteVal> {
        let all = service.into_iter().flat_map(|s| &s.vips);
        let known = all.filter_map(|(net, vip)| Some((intent.networks.get(net)?.vni, vip)));
        known
            .flat_map(|(vni, vip)| {
                let both = [Some(IpAddr::V4(vip.v4)), vip.v6.map(IpAddr::V6)];
                both.into_iter().flatten().map(move |ip| overlay::vip_route(vni, ip))
            })
            .collect()
    };
    let (mut gone, mut new) = (BTreeMap::new(), BTreeMap::new());
    for (_, was, is) in before.services.diff(&now.services) {
        gone.extend(routes(before, was));
        new.extend(routes(now, is));
    }
    let mut writes = 0;
    for (key, value) in &new {
        writes += u64::from(dp.routes.upsert(*key, *value)?);
    }
    for key in gone.keys().filter(|key| !new.contains_key(key)) {
        writes += u64::from(dp.routes.remove(key)?);
    }
    Ok(writes)
}

fn wrote(n: bpf::SyncCount) -> u64 {
    (n.added + n.changed + n.removed) as u64
}

/// Writes the map entries of endpoints, nodes and routes. Returns the number of writes.
fn rows_into(dp: &mut DataPath, rows: &overlay::OverlayRows, only_add: bool) -> Result<u64, BpfError> {
    if only_add {
        return Ok(wrote(dp.pools.add(&rows.pools)?)
            + wrote(dp.members.add(&rows.members)?)
            + wrote(dp.vtep_addrs.add(&rows.vtep_addrs)?)
            + wrote(dp.vtep_handles.add(&rows.vtep_handles)?)
            + wrote(dp.ep_config.add(&rows.ep_config)?)
            + wrote(dp.ep_extra.add(&rows.ep_extra)?)
            + wrote(dp.ep_by_addr.add(&rows.ep_by_addr)?)
            + wrote(dp.ep_by_mac.add(&rows.ep_by_mac)?)
            + wrote(dp.routes.add(&rows.routes)?));
    }
    let mut writes = wrote(dp.pools.sync(&rows.pools)?);
    let moved = moved(dp.members.get_all(), &rows.members);
    if !moved.is_empty() {
        writes += dp.move_nodes(&moved)? as u64;
    }
    writes += wrote(dp.members.sync(&rows.members)?)
        + wrote(dp.vtep_addrs.sync(&rows.vtep_addrs)?)
        + wrote(dp.vtep_handles.sync(&rows.vtep_handles)?)
        + wrote(dp.ep_config.sync(&rows.ep_config)?)
        + wrote(dp.ep_extra.sync(&rows.ep_extra)?)
        + wrote(dp.ep_by_addr.sync(&rows.ep_by_addr)?)
        + wrote(dp.ep_by_mac.sync(&rows.ep_by_mac)?)
        + wrote(dp.routes.sync(&rows.routes)?);
    Ok(writes)
}

/// Nodes whose data-path address changes: old to new.
fn moved(before: &BTreeMap<u32, MemberVal>, now: &BTreeMap<u32, MemberVal>) -> BTreeMap<u32, u32> {
    let at: BTreeMap<u32, u32> = now.iter().map(|(vtep, m)| (m.node, *vtep)).collect();
    let of = before.iter().filter_map(|(old, m)| Some((*old, *at.get(&m.node)?)));
    of.filter(|(old, new)| old != new).collect()
}

fn refresh(dp: &mut DataPath) -> Result<(), BpfError> {
    dp.pools.refresh()?;
    dp.members.refresh()?;
    dp.vtep_addrs.refresh()?;
    dp.vtep_handles.refresh()?;
    dp.l3_devices.refresh()?;
    dp.ep_config.refresh()?;
    dp.ep_extra.refresh()?;
    dp.ep_by_addr.refresh()?;
    dp.ep_by_mac.refresh()?;
    dp.routes.refresh()?;
    dp.services.refresh()?;
    dp.backends.refresh()?;
    dp.targets.refresh()?;
    dp.sweep_flow_counters()?;
    dp.balancing.options.refresh()?;
    dp.balancing.timeouts.refresh()?;
    if dp.services.get_all().values().any(|s| s.flags & SVC_LEAST_LOADED != 0) {
        dp.balancing.recount_loads(dp.backends.get_all())?;
    }
    Ok(())
}

/// Attaches programs to every device that needs one. Detaches them elsewhere, unless `only_add`.
fn attach(
    dp: &mut DataPath,
    rows: &overlay::OverlayRows,
    seen: &Host,
    observed: &overlay::ObservedObjects,
    only_add: bool,
    problems: &mut Vec<String>,
) -> Result<u64, BpfError> {
    let mut writes = dp.sweep()?.len() as u64;
    let mut wanted: Vec<(Hook, u32)> = rows.ep_config.keys().map(|i| (Hook::Endpoint, *i)).collect();
    wanted.extend(observed.host_index(overlay::names::VXLAN).map(|i| (Hook::Overlay, i)));
    wanted.extend(seen.netdevs.iter().map(|i| (Hook::Netdev, *i)));
    wanted.push((Hook::Host, LO));
    for (hook, index) in dp.attached() {
        if !only_add && !wanted.contains(&(hook, index)) {
            writes += u64::from(dp.detach(hook, index)?);
        }
    }
    for (hook, index) in wanted {
        match dp.attach(hook, index) {
            Ok(Attached::Kept) => {}
            Ok(_) => writes += 1,
            Err(e) => problems.push(chain(&e)),
        }
    }
    Ok(writes)
}

/// Writes all services, backends and lookup tables. Returns the resulting map contents.
fn balance(
    dp: &mut DataPath,
    growth: &mut MapGrowth,
    wanted: &mesh::DesiredMesh,
    only_add: bool,
    done: &mut PassOutcome,
) -> Result<ObservedMaps, KernelError> {
    let mut observed = mesh_observed(dp)?;
    let mut plan = mesh::ebpf::plan(wanted, &observed);
    while growth.make_room(dp, &plan.problems, done) {
        observed.sizes = dp.sizes();
        plan = mesh::ebpf::plan(wanted, &observed);
    }
    let plan = if only_add { plan.additions(&observed) } else { plan };
    done.problems.extend(plan.problems.iter().map(|p| p.to_string()));
    for step in &plan.steps {
        done.writes += write(dp, step)?;
        observed.apply(step);
    }
    Ok(observed)
}

/// Applies a step. Returns the number of writes.
fn write(dp: &mut DataPath, step: &MapStep) -> Result<u64, BpfError> {
    tracing::debug!("mesh: {}", brief(step));
    Ok(match step {
        MapStep::Backend { cell, value } if *value == Backend::default() => u64::from(dp.backends.remove(cell)?),
        MapStep::Backend { cell, value } => u64::from(dp.backends.upsert(*cell, *value)?),
        MapStep::Target { key, value } => u64::from(dp.targets.upsert(*key, *value)?),
        MapStep::Lut { off, cells } => dp.lut().write_row(*off, cells)? as u64,
        MapStep::Service { key, value } => u64::from(dp.services.upsert(*key, value.sealed())?),
        MapStep::Option { key, value } => u64::from(dp.balancing.options.upsert(*key, *value)?),
        MapStep::RemoveOption { key } => u64::from(dp.balancing.options.remove(key)?),
        MapStep::RemoveService { key } => u64::from(dp.services.remove(key)?),
        MapStep::RemoveTarget { key } => u64::from(dp.targets.remove(key)?),
        MapStep::Purge { gone } => {
            let purged = dp.purge_backends(gone)?;
            dp.sweep_flow_counters()?;
            (purged.affinity + purged.reverse + purged.forward) as u64
        }
    })
}

fn mesh_observed(dp: &mut DataPath) -> Result<ObservedMaps, BpfError> {
    let services = dp.services.get_all().iter();
    let services: BTreeMap<SvcKey, SvcVal> = services.map(|(key, value)| (*key, value.unsealed())).collect();
    let targets = dp.targets.get_all().clone();
    let cells = dp
        .backends
        .get_all()
        .keys()
        .next_back()
        .map_or(0, |last| *last as usize + 1);
    let mut backends = vec![Backend::default(); cells];
    for (cell, b) in dp.backends.get_all() {
        if let Some(location) = backends.get_mut(*cell as usize) {
            *location = *b;
        }
    }
    let reach = services
        .values()
        .map(|s| s.lut_off.saturating_add(s.lut_len))
        .max()
        .unwrap_or(0);
    let sizes = dp.sizes();
    let lut = dp.lut().read_row(0, reach.min(sizes.lut))?;
    Ok(ObservedMaps {
        services,
        backends,
        lut,
        targets,
        options: dp.balancing.options.get_all().clone(),
        sizes,
    })
}

/// Summarises a step for logging, since rows are long.
fn brief(step: &MapStep) -> String {
    match step {
        MapStep::Lut { off, cells } => format!("lut: {} cells from {off}", cells.len()),
        other => format!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_moved() {
        let members = |all: &[(u32, u32)]| -> BTreeMap<u32, MemberVal> {
            let of = |(vtep, node): &(u32, u32)| (*vtep, MemberVal { node: *node, flags: 0 });
            all.iter().map(of).collect()
        };
        let before = members(&[(10, 1), (20, 2), (30, 3), (40, 4)]);
        // 1 and 2 change places, 3 goes elsewhere, 4 is gone, 5 is new.
        let now = members(&[(20, 1), (10, 2), (31, 3), (50, 5)]);
        assert_eq!(moved(&before, &now), BTreeMap::from([(10, 20), (20, 10), (30, 31)]));
        assert_eq!(moved(&before, &before), BTreeMap::new());
        assert_eq!(moved(&members(&[]), &now), BTreeMap::new());
    }
}
