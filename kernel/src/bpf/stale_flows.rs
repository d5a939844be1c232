//! Deletes the flows whose backend is no longer the right one.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr},
    os::fd::AsFd as _,
};

use ebpf_abi::{Addr, AffVal, Flow};
use mesh::stale::UdpServices;
use model::Proto;

use super::{BpfError, DataPath, batch, clock, error::map_error};

impl DataPath {
    /// Deletes the entries of `affinity` that `services` finds stale, and returns their number.
    pub fn purge_stale_udp_flows(&self, services: &UdpServices<'_>) -> Result<usize, BpfError> {
        self.purge_affinity(|flow, entry| {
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
                    || services.serves_on_other_network(decode_address(flow.saddr), current)
            } else {
                services.is_stale_at_vip(to, current)
            }
        })
    }

    /// Deletes the entries of `affinity` for which `is_stale` holds, and returns their number.
    ///
    /// The UDP clients of published ports among them go into `moved_clients`. So their next datagrams get a new
    /// backend, even if conntrack takes them for replies to the former one.
    pub(super) fn purge_affinity(&self, mut is_stale: impl FnMut(&Flow, &AffVal) -> bool) -> Result<usize, BpfError> {
        let mut moved = Vec::new();
        let count = batch::purge(&self.affinity_map, "affinity", |flow: &Flow, entry: &AffVal| {
            let is_stale = is_stale(flow, entry);
            if is_stale && flow.vni() == 0 && flow.proto() == u32::from(Proto::Udp.number()) {
                moved.push(*flow);
            }
            is_stale
        })?;

        let times = vec![clock::now(); moved.len()];
        let (_, outcome) = batch::update_all(self.moved_clients_map.as_fd(), &moved, &times);
        outcome.map_err(map_error("moved_clients", "write"))?;
        Ok(count)
    }
}

fn decode_address(address: Addr) -> IpAddr {
    Ipv6Addr::from(address.octets()).to_canonical()
}
