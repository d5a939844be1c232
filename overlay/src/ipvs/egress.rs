//! The routes, filters and forwarding entries that the IPVS data path needs for `--egress` (`overlay/src/egress.rs`).
//!
//! The holder's exit for a network is the veth between the host and that network's *sandbox*, its own namespace.

use std::{collections::BTreeSet, net::Ipv6Addr, path::Path};

use ebpf_abi::ipvs::role;
use model::{NodeId, Vni};

use super::{filters, gateways};
use crate::{
    desired::{DesiredOverlay, OverlayNode},
    egress::WayOut,
    names,
    objects::{Route, RouteKey, WantedNamespace, WantedObjects},
    tc_filter::{Classifier, FIRST_PRIORITY, FilterAction, FilterHook, Match},
};

/// The host's next hop for remote clients, `fe80::c`. Its MAC sets their replies apart from all other packets.
const REPLY_HOP: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0xc);
/// The first priority at the ingress of the sandbox's veth to the host.
const REPLIES: u16 = FIRST_PRIORITY + 0xb;
/// The priority of the filters for IPv4 clients at the host's end of that veth. Those for IPv6 have the next.
const MARK_CLIENTS: u16 = FIRST_PRIORITY;

/// Completes `objects`, whose sandboxes must have their tunnels. `program` is the flow program's id.
pub(super) fn add_objects(
    objects: &mut WantedObjects,
    desired: &DesiredOverlay,
    node: &OverlayNode,
    folder: &Path,
    program: u32,
) {
    for (vni, peer) in tunnel_peers(desired) {
        if let Some(sandbox) = objects.sandboxes.get_mut(&names::sandbox(folder, vni))
            && let Some(remote) = desired.remotes.get(&peer)
        {
            for kind in desired.protection.receiving() {
                let alias = gateways::from_gateway(remote.mac);
                gateways::add_alias(&mut sandbox.space, &kind.network_device(vni), alias, remote.mac);
            }
        }
    }

    for vni in desired.egress.exit_networks() {
        let Some(sandbox) = objects.sandboxes.get_mut(&names::sandbox(folder, vni)) else {
            continue;
        };
        // A holder needs no task on the network, and then lacks the filter at the tunnel.
        let classifiers = &mut sandbox.space.classifiers;
        classifiers.extend(filters::tunnel_shortcut(&desired.protection, vni, program));
        let replies = Classifier::program(FilterHook::Ingress, REPLIES, program, role::EGRESS_REPLIES);
        classifiers.insert((names::SANDBOX_END.to_owned(), replies));

        let neighbour = (names::host_end(vni), REPLY_HOP.into());
        objects
            .host
            .neighbours
            .insert(neighbour, gateways::from_gateway(node.mac));
    }

    for (client, remote) in &desired.egress.remote_clients {
        let route = Route::unicast(&names::host_end(remote.vni), Some(REPLY_HOP.into()), None);
        objects.host.routes.insert(RouteKey::main((*client).into()), route);
    }
    mark_clients(&mut objects.host, desired);
    desired.egress.refuse_marked_packets(&mut objects.host);
}

/// Marks the packets of the clients that leave from this host. A mark from the sandbox would not cross the veth.
fn mark_clients(host: &mut WantedNamespace, desired: &DesiredOverlay) {
    let local = desired
        .restricted_endpoints()
        .flat_map(|endpoint| endpoint.addresses().map(|client| (client, endpoint.vni)))
        .filter(|(client, _)| matches!(desired.egress.ways.get(client), Some(WayOut::Here { .. })));
    let remote = desired
        .egress
        .remote_clients
        .iter()
        .map(|(client, remote)| (*client, remote.vni));

    for (client, vni) in local.chain(remote) {
        let from_client = Match::Frame {
            mac: None,
            source: Some(client.into()),
            destination: None,
        };
        let priority = MARK_CLIENTS + u16::from(client.is_ipv6());
        let filter = Classifier::ingress(priority, from_client, FilterAction::SetMark(ebpf_abi::MARK_EGRESS));
        host.classifiers.insert((names::host_end(vni), filter));
    }
}

/// The other end of each path between a client and its holder, with the client's network.
fn tunnel_peers(desired: &DesiredOverlay) -> BTreeSet<(Vni, NodeId)> {
    let remote_clients = desired.egress.remote_clients.values();
    let mut peers: BTreeSet<_> = remote_clients.map(|client| (client.vni, client.node)).collect();

    for endpoint in desired.restricted_endpoints() {
        for client in endpoint.addresses() {
            if let Some(WayOut::Holder(holder)) = desired.egress.ways.get(&client) {
                peers.insert((endpoint.vni, *holder));
            }
        }
    }
    peers
}
