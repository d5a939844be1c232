//! Computes the trie by which both data paths carry packets to and from gateways.
//!
//! A *gateway* is an endpoint that forwards for others. [`ebpf_abi::gateway`] has the layouts and reads them.
//! The trie also holds the ways out of the services with `--egress`, for [`ebpf_abi::egress`].
//!
//! # The next hop
//!
//! A node answers ARP and neighbour discovery for every address of an overlay, with a MAC that follows from the
//! address. A cached answer is therefore never wrong, whichever endpoint becomes a gateway. The programs read the next
//! hop only if a packet leaves the network and is no reply of a service, so plain traffic does not pay for it. They
//! redirect such packets without keeping state. `overlay/src/on_link.rs` has the routes that let a task name a next
//! hop.
//!
//! # Trust
//!
//! Whether a service is a gateway stands in the log. The endpoint of a confined worker counts only while the log places
//! its slot on that worker. The sending node checks a packet's source. The receiving node checks it again, and accepts
//! an external source only from a node that runs a gateway of that network.
//!
//! A gateway must not send from a node's address. So each node's row lists the addresses of its devices, and all nodes
//! bar them. A row has room for 153 IPv4 or 45 IPv6 addresses, and public ones come first. Other nodes do not know the
//! addresses beyond these, nor those that a host has only by a `local` route.
//!
//! # From a gateway to a VIP
//!
//! The gateway's node balances the flow like an outside client's, so the replies return to that node. There the LRU map
//! `gateway_clients` names the gateway. If a flow's entry has been evicted, the entry of its client's address serves. A
//! flow straight to a task leaves no record. To keep the two kinds apart, a flow to a VIP always moves to another
//! client port, unless its own is below 1024.
//!
//! A change of a gateway's service or endpoint causes a full pass on each node.

use std::{collections::BTreeMap, net::IpAddr};

use ebpf_abi::gateway::{GatewayKey, Place, from_gateway_mac, kind, next_hop_mac, node_of_mac, to_gateway_mac};
use ipnet::IpNet;
use model::{Mac, NodeId, Vni};

use crate::{
    desired::{DesiredOverlay, Gateway, OverlayNode, RemoteNode},
    ebpf_exit::EXIT_MAC,
    ebpf_rows::{encode_address, mapped_prefix_len, vtep_in_maps},
    egress::WayOut,
    names,
    objects::{ObservedNamespace, ObservedObjects},
};

/// The wanted contents of the trie `gateways`.
pub type GatewayRows = BTreeMap<GatewayKey, Place>;

/// The rows of the eBPF data path. There are none unless this node has a part in a gateway or a way out.
pub fn gateway_rows(desired: &DesiredOverlay, observed: &ObservedObjects) -> GatewayRows {
    if desired.networks_with_gateways().is_empty() && desired.networks_with_egress().is_empty() {
        return GatewayRows::new();
    }
    build_rows(desired, |_| Some(&observed.host), |_| (names::EXIT, EXIT_MAC))
}

/// Builds the rows of all subnets, of gateways, and of ways out.
///
/// `devices_of` returns the namespace with a network's veths. `exit_of` returns the device there that leads remote
/// clients to the host, and the MAC at which the host receives them.
pub(crate) fn build_rows<'a>(
    desired: &DesiredOverlay,
    devices_of: impl Fn(Vni) -> Option<&'a ObservedNamespace>,
    exit_of: impl Fn(Vni) -> (&'static str, Mac),
) -> GatewayRows {
    let mut rows = GatewayRows::new();
    let Some(node) = &desired.node else { return rows };

    for (vni, network) in &desired.networks {
        let place = Place {
            kind: kind::SUBNET,
            vni: vni.get(),
            ..Place::default()
        };
        rows.extend(network.subnets().map(|subnet| (prefix_key(subnet), place)));
    }

    let networks = &desired.networks_with_gateways() | &desired.networks_with_egress();
    if !networks.is_empty() {
        add_host_addresses(&mut rows, desired);
        add_closed_metadata(&mut rows, desired);
    }
    for vni in networks {
        let Some(devices) = devices_of(vni) else { continue };
        let network = NetworkRows {
            desired,
            node,
            vni,
            devices,
        };
        network.add_addresses(&mut rows);
        network.add_gateways(&mut rows);
        network.add_ways_out(&mut rows);
        network.add_remote_clients(&mut rows, exit_of(vni));
    }
    rows
}

fn prefix_key(prefix: IpNet) -> GatewayKey {
    GatewayKey::prefix(&encode_address(prefix.network()), mapped_prefix_len(prefix))
}

fn add_host_addresses(rows: &mut GatewayRows, desired: &DesiredOverlay) {
    let subnets = Vec::from_iter(desired.networks.values().flat_map(|network| network.subnets()));
    // A subnet's row bars its addresses already, and a longer prefix would hide the endpoint that has one.
    let is_outside_subnets = |address: &&IpAddr| !subnets.iter().any(|subnet| subnet.contains(*address));

    // Only ways out ask whether an address is proven, so without them none is listed as such.
    let proven = &desired.egress.node_addresses;
    for address in desired.gateways.node_addresses.union(proven).filter(is_outside_subnets) {
        let kind = if proven.is_empty() || proven.contains(address) {
            kind::HOST
        } else {
            kind::UNPROVEN_HOST
        };
        let place = Place {
            kind,
            ..Place::default()
        };
        rows.insert(prefix_key(IpNet::from(*address)), place);
    }
}

fn add_closed_metadata(rows: &mut GatewayRows, desired: &DesiredOverlay) {
    let place = Place {
        kind: kind::METADATA,
        ..Place::default()
    };
    for address in &desired.closed_metadata {
        rows.insert(prefix_key(IpNet::from(*address)), place);
    }
}

/// The inputs for the rows of one network that has gateways or ways out.
struct NetworkRows<'a> {
    desired: &'a DesiredOverlay,
    node: &'a OverlayNode,
    vni: Vni,
    devices: &'a ObservedNamespace,
}

impl NetworkRows<'_> {
    /// A place behind `device`. Its ifindex is 0 if the device is missing, and the kernel then drops the packet.
    fn place(&self, kind: u32, device: &str, destination: Mac) -> Place {
        Place {
            kind,
            vni: self.vni.get(),
            ifindex: self.devices.links.get(device).map_or(0, |link| link.index),
            vtep: 0,
            destination_mac: ebpf_abi::mac(destination.0),
            source_mac: ebpf_abi::mac(self.node.mac.0),
        }
    }

    fn remote_place(&self, id: NodeId, remote: &RemoteNode, destination_mac: ebpf_abi::Mac) -> Place {
        let tunnel = self.desired.protection.sending().network_device(self.vni);
        Place {
            vtep: u32::from_ne_bytes(vtep_in_maps(id, remote.vtep).octets()),
            destination_mac,
            ..self.place(kind::REMOTE, &tunnel, remote.mac)
        }
    }

    /// Adds the owners of the network's addresses.
    fn add_addresses(&self, rows: &mut GatewayRows) {
        for (id, endpoint) in &self.desired.endpoints {
            if endpoint.vni != self.vni {
                continue;
            }
            let place = self.place(kind::LOCAL, &names::veth(id), endpoint.mac);
            rows.extend(
                endpoint
                    .all_addresses()
                    .map(|address| (prefix_key(address.into()), place)),
            );
            if self.desired.gateways.local.contains(id) {
                rows.insert(GatewayKey::device(self.vni.get(), place.ifindex), place);
            }
        }

        // Only a gateway's own node routes to other nodes' addresses, and receives packets from them.
        if !self.desired.has_local_gateway(self.vni) {
            return;
        }
        for (id, remote) in &self.desired.remotes {
            let place = self.remote_place(*id, remote, from_gateway_mac(ebpf_abi::mac(remote.mac.0)));
            rows.extend(remote.prefixes_in(self.vni).map(|prefix| (prefix_key(prefix), place)));
        }

        // With IPVS, packets for VIPs enter the network's namespace as if they came from the host.
        if let Some(mac) = self.devices.links.get(names::SANDBOX_END).and_then(|link| link.mac)
            && let Some(network) = self.desired.networks.get(&self.vni)
        {
            let place = self.place(kind::SUBNET, names::SANDBOX_END, mac);
            rows.extend(network.subnets().map(|subnet| (prefix_key(subnet), place)));
        }
    }

    /// The place of a task or of the exit on another node.
    fn place_on_node(&self, id: NodeId) -> Option<Place> {
        let remote = self.desired.remotes.get(&id)?;
        Some(self.remote_place(id, remote, from_gateway_mac(ebpf_abi::mac(remote.mac.0))))
    }

    fn place_of_gateway(&self, gateway: &Gateway) -> Option<Place> {
        let Some(id) = gateway.node else {
            return Some(self.place(kind::LOCAL, &names::veth(&gateway.id), gateway.mac));
        };
        let remote = self.desired.remotes.get(&id)?;
        Some(self.remote_place(id, remote, to_gateway_mac(ebpf_abi::mac(gateway.mac.0))))
    }

    /// Adds the next hops, and the nodes that may send external sources.
    fn add_gateways(&self, rows: &mut GatewayRows) {
        let vni = self.vni.get();
        for gateway in self.desired.gateways.of_network(self.vni) {
            let Some(place) = self.place_of_gateway(gateway) else {
                continue;
            };
            let key = match gateway.node.and_then(|id| self.desired.remotes.get(&id)) {
                Some(remote) => GatewayKey::node(vni, node_of_mac(&ebpf_abi::mac(remote.mac.0))),
                None => GatewayKey::next_hop(vni, &to_gateway_mac(ebpf_abi::mac(gateway.mac.0))),
            };
            rows.insert(key, place);

            for address in &gateway.next_hops {
                let mac = next_hop_mac(&encode_address(*address));
                rows.insert(GatewayKey::next_hop(vni, &mac), place);
            }
        }
    }

    /// Adds the way out of each local client that has one.
    fn add_ways_out(&self, rows: &mut GatewayRows) {
        let endpoints = self.desired.restricted_endpoints();
        let on_network = endpoints.filter(|endpoint| endpoint.vni == self.vni);
        for client in on_network.flat_map(|endpoint| endpoint.addresses()) {
            let place = match self.desired.egress.ways.get(&client) {
                Some(WayOut::Here { .. }) => Some(Place {
                    kind: kind::EXIT,
                    ..Place::default()
                }),
                Some(WayOut::Holder(node)) => self.place_on_node(*node),
                Some(WayOut::Gateway { node, id }) => {
                    let mut gateways = self.desired.gateways.of_network(self.vni);
                    let chosen = gateways.find(|gateway| gateway.node == *node && gateway.id == *id);
                    chosen.and_then(|gateway| self.place_of_gateway(gateway))
                }
                None => None,
            };
            rows.extend(place.map(|place| (GatewayKey::way_out(&encode_address(client)), place)));
        }
    }

    /// Adds the other nodes' clients that leave from this one, and their exit.
    fn add_remote_clients(&self, rows: &mut GatewayRows, (exit_device, host_mac): (&str, Mac)) {
        for (client, remote) in &self.desired.egress.remote_clients {
            if remote.vni == self.vni
                && let Some(place) = self.place_on_node(remote.node)
            {
                rows.insert(GatewayKey::remote_client(&encode_address(*client)), place);
                let exit = self.place(kind::EXIT, exit_device, host_mac);
                rows.insert(GatewayKey::exit(self.vni.get()), exit);
            }
        }
    }
}
