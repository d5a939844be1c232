//! The map entries of the flow program's shortcut (docs/design/datapaths.md, "The shortcut").
//!
//! A missing entry costs only speed: its packets take the sandbox's filters and routes.

use std::{collections::BTreeMap, net::IpAddr, path::Path};

use ebpf_abi::{
    Addr, Mac,
    ipvs::{MAX_SHORTCUTS, ShortcutTask, role},
};
use ipnet::IpNet;
use model::Vni;

use crate::{
    desired::{DesiredOverlay, OverlayNetwork},
    ebpf_rows::addr,
    names,
    objects::{ObservedObjects, ObservedSandbox},
};

const VNI_BITS: u32 = 0x00ff_ffff;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Shortcuts {
    /// By each address of a local task.
    pub tasks: BTreeMap<Addr, ShortcutTask>,
    /// By the node id modulo the map's size. Of two members with one cell, the newer has it.
    pub members: BTreeMap<u32, Mac>,
}

/// The entries for the devices in `observed`. `folder` holds the sandboxes.
pub fn shortcuts(desired: &DesiredOverlay, observed: &ObservedObjects, folder: &Path) -> Shortcuts {
    shortcuts_of_part(desired, desired, observed, folder)
}

/// Like [`shortcuts`], for the endpoints and members of `part` alone.
pub fn shortcuts_of_part(
    desired: &DesiredOverlay,
    part: &DesiredOverlay,
    observed: &ObservedObjects,
    folder: &Path,
) -> Shortcuts {
    let Some(node) = &desired.node else {
        return Shortcuts::default();
    };
    let index = |vni, device: String| match observed.sandboxes.get(&names::sandbox(folder, vni))? {
        ObservedSandbox::Ours(space) => space.links.get(&device).filter(|link| link.up).map(|link| link.index),
        _ => None,
    };
    let networks = distinct_networks(desired);
    let tasks = part.endpoints.iter().flat_map(|(id, ep)| {
        let network = networks.get(&ep.vni);
        let veth = index(ep.vni, names::veth(id));
        // The program knows the network by this index.
        let tunnel = index(ep.vni, desired.protection.sending().network_device(ep.vni))
            .filter(|index| index & VNI_BITS == ep.vni.get());
        ep.addresses().filter_map(move |address| {
            let subnet = only_subnet(network?, address)?;
            let task = ShortcutTask {
                subnet: addr(subnet.network()),
                netmask: addr(subnet.netmask()),
                veth: veth?,
                tunnel: tunnel?,
                mac: ebpf_abi::mac(ep.mac.0),
                node_mac: ebpf_abi::mac(node.mac.0),
            };
            Some((addr(address), task))
        })
    });
    let members = part.remotes.iter();
    let members = members.map(|(id, remote)| (id.0 as u32 % MAX_SHORTCUTS as u32, ebpf_abi::mac(remote.mac.0)));
    Shortcuts {
        tasks: tasks.take(MAX_SHORTCUTS).collect(),
        members: members.collect(),
    }
}

/// The networks that the program can tell from all others at a task's veth.
fn distinct_networks(desired: &DesiredOverlay) -> BTreeMap<Vni, &OverlayNetwork> {
    let mut by_role = BTreeMap::new();
    for (vni, network) in &desired.networks {
        by_role
            .entry(role::from_veth(vni.get()))
            .and_modify(|shared| *shared = None)
            .or_insert(Some((*vni, network)));
    }
    by_role.into_values().flatten().collect()
}

/// The network's subnet in the family of `address`, unless it has several.
fn only_subnet(network: &OverlayNetwork, address: IpAddr) -> Option<IpNet> {
    let mut subnets = network
        .subnets()
        .filter(|net| net.addr().is_ipv4() == address.is_ipv4());
    subnets.next().filter(|_| subnets.next().is_none())
}
