//! Applies the network objects, writes the overlay's maps, and attaches the programs.

use std::{collections::BTreeMap, net::IpAddr, path::Path};

use ebpf_abi::{MemberVal, NodeCfg, RouteKey, RouteVal, flow_counters::SAMPLING_SHIFT, underlay::CFG_L3_DEVICES};
use kernel::{
    bpf::{self, Attached, BpfError, DataPath, Hook},
    fabric::OverlayKind,
};
use model::{Intent, error::chain, intent::Service};
use netd_agent::host::{self, Host};
use netd_util::text::and_more;

use super::CleanPass;
use crate::{
    desired, error::KernelError, held_overlay::HeldOverlay, map_growth::MapGrowth, outcome::PassOutcome,
    pass_inputs::PassInputs,
};

/// Index of the loopback in every namespace (LOOPBACK_IFINDEX of linux/net_namespace.h).
const LO: u32 = 1;

/// Applies network objects, local endpoints and remote routes. Also returns warnings for the operator.
pub(super) fn apply_objects(
    dp: &mut DataPath,
    growth: &mut MapGrowth,
    netns_dir: &Path,
    pass: &mut PassInputs<'_>,
    only_add: bool,
    outcome: &mut PassOutcome,
) -> Result<(HeldOverlay, Vec<String>), KernelError> {
    outcome.attached.clear();
    let mut warnings = Vec::new();
    // If in doubt, send every packet through the host's stack, so that IPsec policies apply.
    let has_ipsec = kernel::xfrm::has_policies().unwrap_or_else(|e| {
        outcome.problems.push(chain(&e));
        true
    });
    pass.host.direct_tunnel = !has_ipsec;
    let desired = desired::desired_overlay(pass.intent, pass.facts, &pass.host, pass.endpoints);
    outcome.mtu = desired.node.as_ref().map_or(0, |n| n.mtu);
    if !host::has_ipv6() {
        warnings.extend(missing_ipv6_warning(pass.intent));
    }
    let kind = OverlayKind::Programs { folder: netns_dir };
    let round = pass.apply_objects(kind.want(&desired), outcome)?;
    let observed = &round.survey.observed;
    let rows = write_maps(dp, growth, &desired, observed, pass, outcome)?;
    if rows.config.is_some() {
        outcome.writes += attach_programs(
            dp,
            &rows,
            &pass.observed_host,
            observed,
            only_add,
            &mut outcome.problems,
        )?;
        warnings.extend(dp.behind().iter().map(|index| {
            let mut links = observed.host.links.iter();
            let name = links.find(|(_, l)| l.index == *index).map_or("?", |(name, _)| name);
            format!(
                "the first tc filter of device {name} is another program's, and what it accepts does not reach netd: published ports may be dead there; hint: give that filter a priority above 1: tc filter show dev {name} ingress"
            )
        }));
    }
    for id in desired.endpoints.keys() {
        let veth_index = observed
            .host_index(&overlay::names::veth(id))
            .filter(|i| rows.ep_config.contains_key(i));
        if let Some(index) = veth_index
            && !outcome.endpoints.contains_key(id)
        {
            outcome.attached.insert(id.clone(), index);
        }
    }
    Ok((
        HeldOverlay::new(desired, round.survey.observed, outcome.gone.clone()),
        warnings,
    ))
}

/// Like [`apply_objects`] after the clean pass `last`, but reads only the endpoints that come or go. Returns `None` if all
/// objects must be read. That repeats a failed write, and reports it.
pub(super) fn follow_objects(
    dp: &mut DataPath,
    growth: &mut MapGrowth,
    netns_dir: &Path,
    last: CleanPass,
    pass: &mut PassInputs<'_>,
    outcome: &mut PassOutcome,
) -> Option<(HeldOverlay, Vec<String>)> {
    let CleanPass {
        view: last,
        mut overlay,
        warnings,
    } = last;
    pass.host.direct_tunnel = last.host.direct_tunnel;
    let now = pass.view();
    if !now.has_same_devices(&last) {
        return None;
    }
    outcome.attached.clone_from(&last.host.ifindex);
    // Members and blocks are only in the maps.
    let whole = (!now.has_same_topology(&last))
        .then(|| desired::desired_overlay(pass.intent, pass.facts, &pass.host, pass.endpoints));
    let changed = overlay.changed_endpoints(&last, &now, whole.as_ref());
    overlay.confirm_gone(&changed, outcome)?;
    let [before, after] = match changed.is_empty() {
        true => Default::default(),
        false => overlay.follow(
            &changed,
            OverlayKind::Programs { folder: netns_dir },
            pass,
            outcome,
            |held, part| overlay::rows(part, &held.devices),
        )?,
    };
    if let Some(whole) = whole {
        write_maps(dp, growth, &whole, &overlay.devices, pass, outcome).ok()?;
        overlay.desired = whole.into();
    } else {
        outcome.writes += replace_endpoint_rows(dp, &before, &after).ok()?;
        outcome.writes += sync_vip_routes(dp, &last.intent, pass.intent).ok()?;
    }
    for index in before
        .ep_config
        .keys()
        .filter(|index| !after.ep_config.contains_key(index))
    {
        outcome.writes += u64::from(dp.detach(Hook::Endpoint, *index).ok()?);
    }
    for index in after.ep_config.keys() {
        outcome.writes += u64::from(dp.attach(Hook::Endpoint, *index).ok()? != Attached::Kept);
    }
    Some((overlay, warnings))
}

/// Returns the number of writes.
fn replace_endpoint_rows(
    dp: &mut DataPath,
    before: &overlay::OverlayRows,
    after: &overlay::OverlayRows,
) -> Result<u64, BpfError> {
    Ok(dp.ep_config.replace(&before.ep_config, &after.ep_config)?
        + dp.ep_extra.replace(&before.ep_extra, &after.ep_extra)?
        + dp.ep_by_addr.replace(&before.ep_by_addr, &after.ep_by_addr)?
        + dp.ep_by_mac.replace(&before.ep_by_mac, &after.ep_by_mac)?
        + dp.routes.replace(&before.routes, &after.routes)?)
}

/// Writes all maps of the overlay, and returns their entries.
fn write_maps(
    dp: &mut DataPath,
    growth: &mut MapGrowth,
    desired: &overlay::DesiredOverlay,
    observed: &overlay::ObservedObjects,
    pass: &PassInputs<'_>,
    outcome: &mut PassOutcome,
) -> Result<overlay::OverlayRows, BpfError> {
    let mut rows = overlay::rows(desired, observed);
    growth.grow_for_routes(dp, rows.routes.len(), outcome);
    let l3_devices = pass.observed_host.l3_devices.iter().map(|index| (*index, 1)).collect();
    outcome.writes += write_count(dp.l3_devices.sync(&l3_devices)?);
    if let Some(config) = rows.config.as_mut().filter(|_| !l3_devices.is_empty()) {
        config.flags |= CFG_L3_DEVICES;
    }
    if let Some(config) = rows.config {
        outcome.writes += u64::from(dp.set_config(NodeCfg {
            object: dp.config().object,
            flags: config.flags | u32::from(pass.inputs.config.metrics.sampling) << SAMPLING_SHIFT,
            ..config
        })?);
    }
    outcome.writes += write_overlay_rows(dp, &rows, pass.inputs.only_add)?;
    Ok(rows)
}

/// Updates the VIP routes that differ between two intents. Returns the number of writes.
fn sync_vip_routes(dp: &mut DataPath, before: &Intent, now: &Intent) -> Result<u64, BpfError> {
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
    let mut gone = BTreeMap::new();
    let mut new = BTreeMap::new();
    for (_, was, is) in before.services.diff(&now.services) {
        gone.extend(routes(before, was));
        new.extend(routes(now, is));
    }
    dp.routes.replace(&gone, &new)
}

fn write_count(n: bpf::SyncCount) -> u64 {
    (n.added + n.changed + n.removed) as u64
}

/// Writes the map entries of endpoints, nodes and routes. Returns the number of writes.
fn write_overlay_rows(dp: &mut DataPath, rows: &overlay::OverlayRows, only_add: bool) -> Result<u64, BpfError> {
    if only_add {
        return Ok(write_count(dp.pools.add(&rows.pools)?)
            + write_count(dp.members.add(&rows.members)?)
            + write_count(dp.vtep_addrs.add(&rows.vtep_addrs)?)
            + write_count(dp.vtep_handles.add(&rows.vtep_handles)?)
            + write_count(dp.ep_config.add(&rows.ep_config)?)
            + write_count(dp.ep_extra.add(&rows.ep_extra)?)
            + write_count(dp.ep_by_addr.add(&rows.ep_by_addr)?)
            + write_count(dp.ep_by_mac.add(&rows.ep_by_mac)?)
            + write_count(dp.routes.add(&rows.routes)?));
    }
    let mut writes = write_count(dp.pools.sync(&rows.pools)?);
    let moved = moved_vteps(dp.members.get_all(), &rows.members);
    if !moved.is_empty() {
        writes += dp.move_nodes(&moved)? as u64;
    }
    writes += write_count(dp.members.sync(&rows.members)?)
        + write_count(dp.vtep_addrs.sync(&rows.vtep_addrs)?)
        + write_count(dp.vtep_handles.sync(&rows.vtep_handles)?)
        + write_count(dp.ep_config.sync(&rows.ep_config)?)
        + write_count(dp.ep_extra.sync(&rows.ep_extra)?)
        + write_count(dp.ep_by_addr.sync(&rows.ep_by_addr)?)
        + write_count(dp.ep_by_mac.sync(&rows.ep_by_mac)?)
        + write_count(dp.routes.sync(&rows.routes)?);
    Ok(writes)
}

/// Nodes whose data-path address changes: old to new.
fn moved_vteps(before: &BTreeMap<u32, MemberVal>, now: &BTreeMap<u32, MemberVal>) -> BTreeMap<u32, u32> {
    let at: BTreeMap<u32, u32> = now.iter().map(|(vtep, m)| (m.node, *vtep)).collect();
    let of = before.iter().filter_map(|(old, m)| Some((*old, *at.get(&m.node)?)));
    of.filter(|(old, new)| old != new).collect()
}

/// A warning if networks need IPv6 and the kernel lacks it. It does not block convergence, since only a reboot can fix
/// it.
fn missing_ipv6_warning(intent: &Intent) -> Option<String> {
    let asked = intent.networks.iter().filter(|(_, n)| n.subnet6.is_some());
    let names: Vec<&str> = asked.map(|(name, _)| name.as_str()).collect();
    let all = and_more(names.first()?, names.len() - 1);
    Some(format!(
        "this host's kernel runs without IPv6, so its tasks have IPv4 alone on the network {all}; hint: take ipv6.disable=1 off the kernel's command line (cat /proc/cmdline), and restart the host"
    ))
}

/// Attaches programs to every device that needs one. Detaches them elsewhere, unless `only_add`.
fn attach_programs(
    dp: &mut DataPath,
    rows: &overlay::OverlayRows,
    observed_host: &Host,
    observed: &overlay::ObservedObjects,
    only_add: bool,
    problems: &mut Vec<String>,
) -> Result<u64, BpfError> {
    let mut writes = dp.sweep()?.len() as u64;
    let mut wanted: Vec<(Hook, u32)> = rows.ep_config.keys().map(|i| (Hook::Endpoint, *i)).collect();
    for device in [overlay::names::VXLAN, overlay::names::ENCRYPTED_VXLAN] {
        wanted.extend(observed.host_index(device).map(|i| (Hook::Overlay, i)));
    }
    wanted.extend(observed_host.netdevs.iter().map(|i| (Hook::Netdev, *i)));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moved_vteps_maps_old_addresses_to_new_ones() {
        let members = |all: &[(u32, u32)]| -> BTreeMap<u32, MemberVal> {
            let of = |(vtep, node): &(u32, u32)| (*vtep, MemberVal { node: *node, flags: 0 });
            all.iter().map(of).collect()
        };
        let before = members(&[(10, 1), (20, 2), (30, 3), (40, 4)]);
        // 1 and 2 change places, 3 goes elsewhere, 4 is gone, 5 is new.
        let now = members(&[(20, 1), (10, 2), (31, 3), (50, 5)]);
        assert_eq!(
            moved_vteps(&before, &now),
            BTreeMap::from([(10, 20), (20, 10), (30, 31)])
        );
        assert_eq!(moved_vteps(&before, &before), BTreeMap::new());
        assert_eq!(moved_vteps(&members(&[]), &now), BTreeMap::new());
    }
}
