//! Computes the map entries for the *shortcut*, the fast path of the IPVS data path's eBPF program.
//!
//! The shortcut redirects packets straight between a network's VXLAN device and a task's veth. Other packets take the
//! tc filters and routes of the *sandbox*, the network's own namespace. An address without a shortcut gets an entry
//! too, by which the program knows its owner.
//!
//! A missing shortcut costs only speed, because the filters share its table of flows. Fragments and ICMP never take it.
//! `tcpdump` sees a packet that it has delivered on `nx<vni>` and in the task, but not at the sandbox's end of the
//! veth.

use std::{collections::BTreeMap, net::IpAddr, path::Path};

use ebpf_abi::{
    Addr, Mac,
    ipvs::{MAX_SHORTCUTS, ShortcutTask, role},
};
use ipnet::IpNet;
use model::Vni;

use crate::{
    desired::{DesiredOverlay, OverlayNetwork},
    ebpf_rows::encode_address,
    names,
    objects::{ObservedNamespace, ObservedObjects, ObservedSandbox},
};

/// The bits of a VXLAN device's ifindex from which the program reads the VNI.
const VNI_BITS: u32 = 0x00ff_ffff;

/// The wanted contents of the shortcut's two maps.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Shortcuts {
    /// The devices, MACs and subnet for each address of a local task.
    pub tasks: BTreeMap<Addr, ShortcutTask>,
    /// The MACs of the other nodes, by node id modulo the map's size. If two ids collide, the newer node wins.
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

    let networks = distinct_networks(desired);
    let mut tasks = BTreeMap::new();
    for (id, endpoint) in &part.endpoints {
        let vni = endpoint.vni;
        let Some(ObservedSandbox::Ours(sandbox)) = observed.sandboxes.get(&names::sandbox(folder, vni)) else {
            continue;
        };
        let Some(veth) = ifindex_if_up(sandbox, &names::veth(id)) else {
            continue;
        };
        for address in endpoint.all_addresses() {
            tasks.insert(encode_address(address), ShortcutTask::without_shortcut(veth, vni.get()));
        }

        let Some(network) = networks.get(&vni) else { continue };
        let Some(tunnel) = ifindex_if_up(sandbox, &desired.protection.sending().network_device(vni)) else {
            continue;
        };
        if tunnel & VNI_BITS != vni.get() {
            continue;
        }

        for address in endpoint.addresses() {
            let Some(subnet) = only_subnet(network, address) else {
                continue;
            };
            let task = ShortcutTask {
                subnet: encode_address(subnet.network()),
                netmask: encode_address(subnet.netmask()),
                veth,
                tunnel,
                mac: ebpf_abi::mac(endpoint.mac.0),
                node_mac: ebpf_abi::mac(node.mac.0),
            };
            tasks.insert(encode_address(address), task);
        }
    }

    let members = part
        .remotes
        .iter()
        .map(|(id, remote)| (id.0 as u32 % MAX_SHORTCUTS as u32, ebpf_abi::mac(remote.mac.0)));
    Shortcuts {
        tasks: tasks.into_iter().take(MAX_SHORTCUTS).collect(),
        members: members.collect(),
    }
}

fn ifindex_if_up(sandbox: &ObservedNamespace, device: &str) -> Option<u32> {
    sandbox.links.get(device).filter(|link| link.up).map(|link| link.index)
}

/// The networks that the program can identify at a task's veth.
///
/// The filter there passes only the low bits of the VNI, as the program's role. Networks that share these bits
/// are left out.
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
    let first = subnets.next();
    if subnets.next().is_some() { None } else { first }
}
