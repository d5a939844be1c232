//! Computes the desired state of this node's kernel, without any I/O.
//!
//! The inputs are the intent (the configuration in the Raft log), the facts (the rows that nodes gossip), this node's
//! endpoints and [`HostFacts`]. [`desired_overlay`] describes devices, routes and tunnels, and [`desired_mesh`]
//! describes load balancing. The packages `overlay` and `mesh` turn those into plans.

mod balancing;
mod changes;
pub(crate) mod egress;
pub(crate) mod encryption;
mod gateways;
pub(crate) mod ipv4_limits;
pub(crate) mod multicast;
pub(crate) mod nat64;
mod network;
mod packet_rules;
pub(crate) mod peers;
pub(crate) mod port_mappings;
mod proxy;
mod underlay;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use mesh::filtered_ports::ConcernedPorts;
use model::{EndpointId, Intent, Map, NodeId, Vni, row::Datapath};
use netd_agent::host::Host;

pub(crate) use balancing::publishes_udp;
pub(crate) use changes::{ChangedVips, MeshFollower, ViewInputs};
pub(crate) use network::desired_endpoint;
pub(crate) use packet_rules::{host_rules, sandbox_rules};
pub(crate) use underlay::{ambiguous_addresses, unreachable_nodes};

pub use balancing::desired_mesh;
pub use network::desired_overlay;

/// The properties of this host that the desired state depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFacts {
    pub me: NodeId,
    pub datapath: Datapath,
    /// Address of this host that VXLAN is sent from.
    pub vtep: IpAddr,
    /// UDP port of VXLAN.
    pub vxlan_port: u16,
    /// MTU of the device that holds `vtep`, in bytes.
    pub underlay_mtu: u32,
    /// Devices that lead outside.
    pub uplinks: BTreeSet<String>,
    /// All devices on which packets for tasks may arrive.
    pub ingress_devices: BTreeSet<String>,
    /// Routing table for replies from each local address. With eBPF only translated replies need it, since the
    /// programs consult the policy rules themselves.
    pub reply_tables: BTreeMap<IpAddr, u32>,
    /// The eBPF programs may encapsulate and decapsulate directly, because the host has no IPsec policies.
    pub direct_tunnel: bool,
    pub protection: overlay::Protection,
    /// All local addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// Addresses by device.
    pub devices: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The subset of `addresses` that can move between nodes. The node never takes one as its source.
    pub floating: BTreeSet<IpAddr>,
    /// Destinations of `local` routes, with their devices. `addresses` has the single ones too.
    pub local_routes: BTreeMap<ipnet::IpNet, String>,
    /// Host-side interface index of each attached endpoint.
    pub ifindex: Map<EndpointId, u32>,
    /// On these networks, only services with published ports or HTTPS routes get backends.
    pub unused_networks: BTreeSet<Vni>,
    /// The released addresses to which the host's programs are still connected. Empty with eBPF.
    pub released: BTreeSet<IpAddr>,
    /// This node's part in the ways out of the services with `--egress`.
    pub egress: Arc<overlay::EgressPlan>,
    /// What the host must not forward, if that is up to the data path's own chains.
    pub forwarding_in_iptables: mesh::rules::ForwardingRules,
    /// The ports that `DOCKER-USER` limits to chosen IPv4 clients, and for which it has no IPv6 rule.
    pub closed_to_ipv6: ConcernedPorts,
}

/// The underlay MTU to assume while no device has the data-path address: Ethernet's.
const FALLBACK_MTU: u32 = 1500;

impl HostFacts {
    /// Takes what is known before the first stage of a pass. `vtep` is the node's data-path address.
    pub(crate) fn new(me: NodeId, datapath: Datapath, intent: &Intent, vtep: IpAddr, observed: &Host) -> HostFacts {
        let mut addresses = observed.addresses.clone();
        addresses.extend(routed_addresses(&observed.local_routes).map(|(address, _)| address));
        let mut host = HostFacts {
            me,
            datapath,
            vtep,
            vxlan_port: intent.settings.data_path_port,
            underlay_mtu: observed.underlay.as_ref().map_or(FALLBACK_MTU, |(_, mtu)| *mtu),
            uplinks: observed.uplinks.clone(),
            ingress_devices: observed.ingress_devices.clone(),
            reply_tables: BTreeMap::new(),
            direct_tunnel: false,
            protection: overlay::Protection::default(),
            floating: BTreeSet::new(),
            addresses,
            local_routes: observed.local_routes.clone(),
            devices: observed.devices.clone(),
            ifindex: Map::new(),
            unused_networks: BTreeSet::new(),
            released: BTreeSet::new(),
            egress: Arc::default(),
            forwarding_in_iptables: Default::default(),
            closed_to_ipv6: ConcernedPorts::default(),
        };
        host.add_floating(&observed.floating);
        host
    }

    /// Makes published ports answer on the floating addresses of these devices.
    pub(crate) fn add_floating(&mut self, by_device: &BTreeMap<String, BTreeSet<IpAddr>>) {
        for (device, addresses) in by_device {
            self.devices.entry(device.clone()).or_default().extend(addresses);
            self.addresses.extend(addresses);
            self.floating.extend(addresses);
        }
    }
}

/// The `local` routes to a single address, with their devices.
pub(crate) fn routed_addresses(routes: &BTreeMap<ipnet::IpNet, String>) -> impl Iterator<Item = (IpAddr, &str)> {
    let single = routes.iter().filter(|(to, _)| to.prefix_len() == to.max_prefix_len());
    single.map(|(to, device)| (to.addr(), device.as_str()))
}
