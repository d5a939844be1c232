//! Sets up the overlay on the eBPF data path: devices and routes (the network objects), the maps that describe
//! endpoints and nodes, and the programs on the devices.
//!
//! [`apply_objects`] compares everything with the kernel. [`follow_objects`] is its incremental counterpart.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
    sync::Arc,
};

use ebpf_abi::{MemberVal, NodeCfg, RouteKey, RouteVal, flow_counters::SAMPLING_SHIFT, underlay::CFG_L3_DEVICES};
use kernel::{
    Extent,
    bpf::{Attached, BpfError, DataPath, Hook},
    fabric::OverlayKind,
};
use model::{
    Intent, Vni,
    problem::{Explain, Problem},
};
use netd_agent::host::{self, Host};
use netd_util::{shell::Word, text::and_more};

use super::AppliedOverlay;
use crate::{
    desired::{self, ChangedVips},
    egress::WithheldRows,
    error::KernelError,
    held_overlay::HeldOverlay,
    map_growth::MapGrowth,
    outcome::PassOutcome,
    pass_inputs::PassInputs,
};

/// Index of the loopback in every namespace (LOOPBACK_IFINDEX of linux/net_namespace.h).
const LOOPBACK_IFINDEX: u32 = 1;
/// Added to a member's id while its flows are rewritten. No node's MAC has this bit, so no packet passes as its own.
const SUSPENDED: u32 = 1 << 31;

/// The handles by which the overlay's maps are written.
pub(super) struct OverlayMaps<'a> {
    pub(super) datapath: &'a mut DataPath,
    pub(super) growth: &'a mut MapGrowth,
    pub(super) withheld: &'a mut WithheldRows,
}

impl OverlayMaps<'_> {
    /// The rows of the trie `gateways` that may be written before the host has its rules.
    fn gateway_rows(
        &mut self,
        desired: &overlay::DesiredOverlay,
        observed: &overlay::ObservedObjects,
    ) -> overlay::GatewayRows {
        let mut rows = overlay::gateway_rows(desired, observed);
        self.withheld.take_from(&mut rows, self.datapath.gateways.get_all());
        rows
    }
}

/// Applies network objects, local endpoints and remote routes. Also returns the problems that no retry would mend.
pub(super) fn apply_objects(
    maps: &mut OverlayMaps<'_>,
    netns_dir: &Path,
    pass: &mut PassInputs<'_>,
    outcome: &mut PassOutcome,
) -> Result<(HeldOverlay, Vec<Problem>), KernelError> {
    outcome.attached.clear();
    let mut lasting_problems = Vec::new();

    // If in doubt, send every packet through the host's stack, so that IPsec policies apply.
    let has_ipsec = kernel::xfrm::has_policies().unwrap_or_else(|e| {
        outcome.problems.push(e.explain());
        true
    });
    pass.host.direct_tunnel = !has_ipsec;
    let desired = desired::desired_overlay(pass.intent, pass.facts, &pass.host, pass.endpoints);
    outcome.mtu = desired.node.as_ref().map_or(0, |node| node.mtu);
    if !host::has_ipv6() {
        lasting_problems.extend(missing_ipv6_warning(pass.intent));
    }

    let kind = OverlayKind::Programs { folder: netns_dir };
    let round = pass.apply_objects(kind.want(&desired), outcome)?;
    let observed = &round.survey.observed;
    let rows = write_maps(maps, &desired, observed, pass, outcome)?;
    if rows.config.is_some() {
        let datapath = &mut *maps.datapath;
        outcome.writes += attach_programs(
            datapath,
            &rows,
            &pass.observed_host,
            observed,
            pass.extent,
            &mut outcome.problems,
        )?;
        lasting_problems.extend(datapath.behind().iter().map(|index| {
            let mut links = observed.host.links.iter();
            let name = links
                .find(|(_, link)| link.index == *index)
                .map_or("?", |(name, _)| name);
            let message = format!(
                "the first tc filter of device {name} is another program's, and what it accepts does not reach \
                 netd: published ports may be dead there"
            );
            Problem::new(
                message,
                format!(
                    "give that filter a priority above 1: tc filter show dev {} ingress",
                    Word(&name)
                ),
            )
        }));
    }

    for id in desired.endpoints.keys() {
        let veth_index = observed
            .host_index(&overlay::names::veth(id))
            .filter(|index| rows.ep_config.contains_key(index));
        if let Some(index) = veth_index
            && !outcome.endpoints.contains_key(id)
        {
            outcome.attached.insert(id.clone(), index);
        }
    }
    Ok((
        HeldOverlay::new(desired, round.survey.observed, outcome.gone.clone()),
        lasting_problems,
    ))
}

/// Like [`apply_objects`] after the clean pass `last`, but reads only the endpoints that come or go.
///
/// Returns `None` if the caller must fall back to [`apply_objects`]. Errors lead there too, since that function
/// repeats the failed write and reports it.
pub(super) fn follow_objects(
    maps: &mut OverlayMaps<'_>,
    netns_dir: &Path,
    last: AppliedOverlay,
    pass: &mut PassInputs<'_>,
    outcome: &mut PassOutcome,
) -> Option<(HeldOverlay, Vec<Problem>)> {
    let AppliedOverlay {
        view: last,
        mut overlay,
        lasting_problems,
    } = last;
    pass.host.direct_tunnel = last.host.direct_tunnel;
    let now = pass.view();
    if !now.has_same_devices(&last) {
        return None;
    }
    outcome.attached.clone_from(&last.host.ifindex);

    // Changes of members and address blocks need no device or route, but a rewrite of the maps.
    let rebuilt = if now.has_same_topology(&last) {
        None
    } else {
        Some(desired::desired_overlay(
            pass.intent,
            pass.facts,
            &pass.host,
            pass.endpoints,
        ))
    };
    let changed = overlay.changed_endpoints(&last, &now, rebuilt.as_ref());
    overlay.confirm_gone(&changed, outcome)?;

    // The map entries of the changed endpoints alone.
    let [before, after] = if changed.is_empty() {
        Default::default()
    } else {
        let kind = OverlayKind::Programs { folder: netns_dir };
        overlay.follow(&changed, kind, pass, outcome, |applied, part| {
            overlay::wanted_rows(part, &applied.devices)
        })?
    };

    if let Some(rebuilt) = rebuilt {
        outcome.writes += update_filter(&rebuilt, pass)?;
        write_maps(maps, &rebuilt, &overlay.devices, pass, outcome).ok()?;
        overlay.desired = rebuilt.into();
    } else {
        let vips = ChangedVips::between(&last.intent, pass.intent);
        if !vips.is_empty() {
            vips.apply_to(Arc::make_mut(&mut overlay.desired));
            outcome.writes += update_filter(&overlay.desired, pass)?;
        }
        outcome.writes += replace_endpoint_rows(maps.datapath, &before, &after).ok()?;
        outcome.writes += replace_vip_routes(maps.datapath, &vips).ok()?;
        if !changed.is_empty() {
            let gateways = maps.gateway_rows(&overlay.desired, &overlay.devices);
            outcome.writes += maps.datapath.gateways.sync(&gateways).ok()?.writes();
        }
    }

    let datapath = &mut *maps.datapath;
    let removed_veths = before
        .ep_config
        .keys()
        .filter(|index| !after.ep_config.contains_key(index));
    for index in removed_veths {
        outcome.writes += u64::from(datapath.detach(Hook::Endpoint, *index).ok()?);
    }
    for index in after.ep_config.keys() {
        outcome.writes += u64::from(datapath.attach(Hook::Endpoint, *index).ok()? != Attached::Kept);
    }
    Some((overlay, lasting_problems))
}

/// Writes the packet filter, which lists the VIPs and blocks. Returns the number of writes, or `None` if the filter
/// must go or cannot be written.
fn update_filter(desired: &overlay::DesiredOverlay, pass: &mut PassInputs<'_>) -> Option<u64> {
    let filter = overlay::packet_filter(desired)?;
    pass.namespaces.update_filter(&filter).ok().map(u64::from)
}

/// Replaces the map entries of changed endpoints. Returns the number of writes.
fn replace_endpoint_rows(
    datapath: &mut DataPath,
    before: &overlay::OverlayRows,
    after: &overlay::OverlayRows,
) -> Result<u64, BpfError> {
    Ok(datapath.ep_config.replace(&before.ep_config, &after.ep_config)?
        + datapath.ep_extra.replace(&before.ep_extra, &after.ep_extra)?
        + datapath.ep_by_addr.replace(&before.ep_by_addr, &after.ep_by_addr)?
        + datapath.ep_by_mac.replace(&before.ep_by_mac, &after.ep_by_mac)?
        + datapath.routes.replace(&before.routes, &after.routes)?)
}

/// Writes all maps of the overlay, and returns their entries.
fn write_maps(
    maps: &mut OverlayMaps<'_>,
    desired: &overlay::DesiredOverlay,
    observed: &overlay::ObservedObjects,
    pass: &PassInputs<'_>,
    outcome: &mut PassOutcome,
) -> Result<overlay::OverlayRows, BpfError> {
    let mut rows = overlay::wanted_rows(desired, observed);
    maps.growth.grow_for_routes(maps.datapath, rows.routes.len(), outcome);
    let gateways = maps.gateway_rows(desired, observed);
    let datapath = &mut *maps.datapath;

    // The map is a set of interface indices.
    let l3_devices = pass.observed_host.l3_devices.iter().map(|index| (*index, 1)).collect();
    outcome.writes += datapath.l3_devices.sync(&l3_devices)?.writes();
    if !l3_devices.is_empty()
        && let Some(config) = &mut rows.config
    {
        config.flags |= CFG_L3_DEVICES;
    }
    if let Some(config) = rows.config {
        let sampling_bits = u32::from(pass.inputs.config.metrics.sampling) << SAMPLING_SHIFT;
        outcome.writes += u64::from(datapath.set_config(NodeCfg {
            // The hash of the installed programs, which only their installation may change.
            object: datapath.config().object,
            flags: config.flags | sampling_bits,
            ..config
        })?);
    }

    // An endpoint that gets the flag of `--egress` must find the addresses of the cluster, or it would lose them too.
    outcome.writes += datapath.gateways.add(&gateways)?.writes();
    outcome.writes += write_overlay_rows(datapath, &rows, pass.extent)?;
    outcome.writes += datapath.gateways.write(&gateways, pass.extent)?;
    Ok(rows)
}

/// Updates the routes of changed VIPs. Returns the number of writes.
fn replace_vip_routes(datapath: &mut DataPath, vips: &ChangedVips) -> Result<u64, BpfError> {
    datapath
        .routes
        .replace(&vip_routes(&vips.removed), &vip_routes(&vips.added))
}

fn vip_routes(vips: &BTreeSet<(Vni, IpAddr)>) -> BTreeMap<RouteKey, RouteVal> {
    vips.iter()
        .map(|(vni, address)| overlay::vip_route(*vni, *address))
        .collect()
}

/// Writes the map entries of endpoints, nodes and routes. Returns the number of writes.
fn write_overlay_rows(datapath: &mut DataPath, rows: &overlay::OverlayRows, extent: Extent) -> Result<u64, BpfError> {
    let mut writes = datapath.pools.write(&rows.pools, extent)?
        + datapath.network_mtus.write(&rows.network_mtus, extent)?
        + datapath.wireguard_port.write(&rows.wireguard_port, extent)?;

    let moved = moved_vteps(datapath.members.get_all(), &rows.members);
    if extent == Extent::All && !moved.is_empty() {
        writes += suspend_moved_nodes(datapath, &moved)?;
        writes += datapath.move_nodes(&moved)? as u64;
    }

    writes += datapath.members.write(&rows.members, extent)?
        + datapath.vtep_addrs.write(&rows.vtep_addrs, extent)?
        + datapath.vtep_handles.write(&rows.vtep_handles, extent)?
        + datapath.ep_config.write(&rows.ep_config, extent)?
        + datapath.ep_extra.write(&rows.ep_extra, extent)?
        + datapath.ep_by_addr.write(&rows.ep_by_addr, extent)?
        + datapath.ep_by_mac.write(&rows.ep_by_mac, extent)?
        + datapath.routes.write(&rows.routes, extent)?;
    Ok(writes)
}

/// Makes the programs drop the packets of the `moved` nodes until their new entries are written. Returns the number of
/// writes.
///
/// Once a node's flows are rewritten, a packet that still counts for its old address would look like another flow. It
/// would get another port, at which the backend resets the connection. The old entries stay in `members`, so that the
/// next pass finds the move again if this one fails, or netd dies.
fn suspend_moved_nodes(datapath: &mut DataPath, moved: &BTreeMap<u32, u32>) -> Result<u64, BpfError> {
    let mut writes = 0;
    for former in moved.keys() {
        if let Some(member) = datapath.members.get_all().get(former).copied() {
            writes += u64::from(datapath.members.upsert(*former, suspended(member))?);
        }
    }

    // Encrypted packets on an IPv4 underlay find their sender in this map, and skip `members`.
    let mut handles = datapath.vtep_handles.get_all().clone();
    handles.retain(|_, vtep| !moved.contains_key(vtep));
    Ok(writes + datapath.vtep_handles.sync(&handles)?.writes())
}

fn suspended(member: MemberVal) -> MemberVal {
    MemberVal {
        node: member.node | SUSPENDED,
        flags: 0,
    }
}

/// Nodes whose data-path address changes: old to new.
fn moved_vteps(before: &BTreeMap<u32, MemberVal>, now: &BTreeMap<u32, MemberVal>) -> BTreeMap<u32, u32> {
    let vtep_by_node: BTreeMap<u32, u32> = now.iter().map(|(vtep, member)| (member.node, *vtep)).collect();
    let old_and_new = before
        .iter()
        .filter_map(|(old, member)| Some((*old, *vtep_by_node.get(&(member.node & !SUSPENDED))?)));
    old_and_new.filter(|(old, new)| old != new).collect()
}

/// A warning if networks need IPv6 and the kernel lacks it. It does not block convergence, since only a reboot can fix
/// it.
fn missing_ipv6_warning(intent: &Intent) -> Option<Problem> {
    let with_ipv6 = intent.networks.iter().filter(|(_, n)| n.subnet6.is_some());
    let names: Vec<&str> = with_ipv6.map(|(name, _)| name.as_str()).collect();
    let all = and_more(names.first()?, names.len() - 1);
    Some(Problem::new(
        format!("this host's kernel runs without IPv6, so its tasks have IPv4 alone on the network {all}"),
        "take ipv6.disable=1 off the kernel's command line (cat /proc/cmdline), and restart the host",
    ))
}

/// Attaches programs to every device that needs one. With [`Extent::All`], detaches them elsewhere.
///
/// Returns the number of writes. A failure to attach goes to `problems`, so that it holds up no other device.
fn attach_programs(
    datapath: &mut DataPath,
    rows: &overlay::OverlayRows,
    observed_host: &Host,
    observed: &overlay::ObservedObjects,
    extent: Extent,
    problems: &mut Vec<Problem>,
) -> Result<u64, BpfError> {
    let mut writes = datapath.sweep()?.len() as u64;
    let mut wanted: Vec<(Hook, u32)> = rows.ep_config.keys().map(|index| (Hook::Endpoint, *index)).collect();
    for device in [overlay::names::VXLAN, overlay::names::ENCRYPTED_VXLAN] {
        wanted.extend(observed.host_index(device).map(|index| (Hook::Overlay, index)));
    }
    wanted.extend(observed_host.netdevs.iter().map(|index| (Hook::Netdev, *index)));
    for device in [
        overlay::names::NAT64,
        overlay::names::FILTER,
        overlay::names::FILTER_PEER,
    ] {
        wanted.extend(observed.host_index(device).map(|index| (Hook::Netdev, index)));
    }
    let exit = observed.host_index(overlay::names::EXIT_PEER);
    wanted.extend(exit.map(|index| (Hook::Exit, index)));
    wanted.push((Hook::Host, LOOPBACK_IFINDEX));

    for (hook, index) in datapath.attached() {
        if extent == Extent::All && !wanted.contains(&(hook, index)) {
            writes += u64::from(datapath.detach(hook, index)?);
        }
    }
    for (hook, index) in wanted {
        match datapath.attach(hook, index) {
            Ok(Attached::Kept) => {}
            Ok(_) => writes += 1,
            Err(e) => problems.push(e.explain()),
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

    #[test]
    fn a_suspended_node_sends_nothing_and_its_move_is_found_again() {
        let member = MemberVal { node: 2, flags: 0 };
        let mac = ebpf_abi::mac(netd_agent::endpoints::node_mac(model::NodeId(2)).0);
        assert!(member.may_send_as(&mac) && !suspended(member).may_send_as(&mac));

        let interrupted = BTreeMap::from([(20, suspended(member))]);
        let now = BTreeMap::from([(21, member)]);
        assert_eq!(moved_vteps(&interrupted, &now), BTreeMap::from([(20, 21)]));
    }
}
