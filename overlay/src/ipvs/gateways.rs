//! The filters and forwarding entries that gateways need in a *sandbox*, a network's namespace.
//!
//! A *gateway* is an endpoint that forwards for others. The flow program carries its packets
//! (`overlay/src/gateway_rows.rs`). A network without gateways gets none of these objects.

use std::path::Path;

use ebpf_abi::{
    gateway::{from_gateway_mac, to_gateway_mac},
    ipvs::{mark, role},
};
use model::{Mac, Vni};

use crate::{
    desired::DesiredOverlay,
    gateway_rows::{GatewayRows, build_rows},
    names,
    objects::{ObservedObjects, ObservedSandbox, WantedNamespace, WantedObjects},
    tc_filter::{Classifier, FIRST_PRIORITY, FilterAction, FilterHook, Match},
};

// Priorities at the ingress of a gateway's veth, ahead of the filters that every task has.
const TAG_NETWORK: u16 = FIRST_PRIORITY + 0xb;
const FROM_GATEWAY: u16 = FIRST_PRIORITY + 0xc;
// Priorities at the veth to the host. Both filters must see the client's own port, so they are the outermost ones.
const FROM_HOST: u16 = FIRST_PRIORITY + 0xc;
const TO_HOST: u16 = FIRST_PRIORITY + 0xf0;

/// The contents of the trie `gateways`. It always has the subnets, for which the flow program answers ARP.
pub fn gateway_rows(desired: &DesiredOverlay, observed: &ObservedObjects, folder: &Path) -> GatewayRows {
    let sandbox_of = |vni| match observed.sandboxes.get(&names::sandbox(folder, vni)) {
        Some(ObservedSandbox::Ours(sandbox)) => Some(sandbox),
        _ => None,
    };
    build_rows(desired, sandbox_of, |vni| {
        let (host_mac, _) = names::end_macs(vni);
        (names::SANDBOX_END, host_mac)
    })
}

/// Completes the sandboxes in `objects`, which must have their tunnels and veths. `program` is the flow program's id.
pub(super) fn add_objects(objects: &mut WantedObjects, desired: &DesiredOverlay, folder: &Path, program: u32) {
    for vni in desired.networks_with_gateways() {
        let Some(sandbox) = objects.sandboxes.get_mut(&names::sandbox(folder, vni)) else {
            continue;
        };
        let space = &mut sandbox.space;

        for kind in desired.protection.receiving() {
            add_forwarding_entries(space, desired, vni, &kind.network_device(vni));
        }

        for veth in desired.gateways.local.iter().map(names::veth) {
            if space.links.contains_key(&veth) {
                add_gateway_filters(space, &veth, vni, program);
            }
        }
    }
}

/// Leads the MACs of gateways' frames to the same addresses as their nodes' own MACs.
fn add_forwarding_entries(space: &mut WantedNamespace, desired: &DesiredOverlay, vni: Vni, tunnel: &str) {
    for gateway in desired.gateways.of_network(vni) {
        if let Some(remote) = gateway.node.and_then(|id| desired.remotes.get(&id)) {
            let alias = decode_mac(to_gateway_mac(ebpf_abi::mac(gateway.mac.0)));
            add_alias(space, tunnel, alias, remote.mac);
        }
    }
    if desired.has_local_gateway(vni) {
        for remote in desired.remotes.values() {
            add_alias(space, tunnel, from_gateway(remote.mac), remote.mac);
        }
    }
}

/// Leads the frames for `alias` to the node with `node_mac`.
pub(super) fn add_alias(space: &mut WantedNamespace, tunnel: &str, alias: Mac, node_mac: Mac) {
    if let Some(&address) = space.fdb.get(&(tunnel.to_owned(), node_mac)) {
        space.fdb.insert((tunnel.to_owned(), alias), address);
    }
}

/// See [`from_gateway_mac`].
pub(super) fn from_gateway(node_mac: Mac) -> Mac {
    decode_mac(from_gateway_mac(ebpf_abi::mac(node_mac.0)))
}

fn decode_mac(mac: ebpf_abi::Mac) -> Mac {
    let [[a, b], [c, d], [e, f]] = mac.map(u16::to_ne_bytes);
    Mac([a, b, c, d, e, f])
}

fn add_gateway_filters(space: &mut WantedNamespace, veth: &str, vni: Vni, program: u32) {
    // A class id is too short for a VNI, so a mark tells the program the network.
    let every_frame = Match::Frame {
        mac: None,
        source: None,
        destination: None,
    };
    let tag = Classifier::ingress(TAG_NETWORK, every_frame, FilterAction::Tag(mark::GATEWAY | vni.get()));
    space.classifiers.insert((veth.to_owned(), tag));

    for (device, hook, priority, role) in [
        (veth, FilterHook::Ingress, FROM_GATEWAY, role::FROM_GATEWAY),
        (
            names::SANDBOX_END,
            FilterHook::Ingress,
            FROM_HOST,
            role::GATEWAY_REQUESTS,
        ),
        (names::SANDBOX_END, FilterHook::Egress, TO_HOST, role::GATEWAY_REPLIES),
    ] {
        let filter = Classifier::program(hook, priority, program, role);
        space.classifiers.insert((device.to_owned(), filter));
    }
}
