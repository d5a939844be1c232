//! Deletes the UDP flows whose backend is no longer the right one.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use ebpf_abi::{Addr, AffVal, Flow};
use mesh::stale::UdpServices;
use model::Proto;

use super::{BpfError, DataPath, batch::purge};

impl DataPath {
    /// Deletes the entries of `affinity` that `services` finds stale, and returns their number.
    pub fn purge_stale_udp_flows(&self, services: &UdpServices<'_>) -> Result<usize, BpfError> {
        purge(&self.affinity_map, "affinity", |flow: &Flow, entry: &AffVal| {
            if flow.proto() != u32::from(Proto::Udp.number()) {
                return false;
            }
            let Some(backend) = self.backends.get_all().get(&entry.backend) else {
                return false;
            };

            let to = SocketAddr::new(decode_address(flow.daddr), u16::from_be(flow.dport));
            let current = decode_address(if to.is_ipv4() {
                Addr::v4_word(backend.addr4)
            } else {
                backend.addr6
            });
            // A flow to a published port is keyed without a network.
            if flow.vni() == 0 {
                services.is_stale_at_node(to, current)
            } else {
                services.is_stale_at_vip(to, current)
            }
        })
    }
}

fn decode_address(address: Addr) -> IpAddr {
    Ipv6Addr::from(address.octets()).to_canonical()
}
