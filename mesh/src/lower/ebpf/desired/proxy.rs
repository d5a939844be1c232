//! The entries for the ports that the HTTPS proxy reaches from its own network (`model/src/proxy_reach.rs`).
//!
//! Each has an entry in `services` like a published port, but at a VIP, and with a flag that hides it from all other
//! clients. A closed port keeps its entries and loses only its row of backends, because the programs look a service up
//! before they follow a known flow.

use ebpf_abi::{SVC_PROXY, TARGET_PROXY};
use model::Proto;

use super::{
    super::{
        options,
        published_keys::{ANY_NETWORK, encode_address},
    },
    Candidate, ServiceBuilder, ServiceEntry, WirePort, one_backend_per_task,
};
use crate::{
    desired::{Backend, ProxyPortState},
    family::Family,
};

fn tcp_port(number: u16) -> WirePort {
    WirePort {
        port: number.to_be(),
        proto: Proto::Tcp.number().into(),
    }
}

impl ServiceBuilder<'_> {
    /// Adds the entries with which this node balances the connections of a local proxy, and admits those of others.
    pub(super) fn add_proxy_ports(&mut self) {
        let service = self.service;
        if service.proxy.ports.is_empty() {
            return;
        }

        let mut in_reach = self.backends.to_vec();
        in_reach.retain(|(_, backend)| service.proxy.includes(backend));
        let candidates = one_backend_per_task(service, &in_reach, Family::V4, None);

        for (dialed, state) in &service.proxy.ports {
            let takers = match state {
                ProxyPortState::Open => &candidates[..],
                ProxyPortState::Closed => &[],
            };
            let mut entry = self.proxy_entry(dialed.port(), takers);
            entry.flags |= SVC_PROXY | options::vip_flags(service);

            let address = encode_address((*dialed.ip()).into());
            let key = tcp_port(dialed.port()).service_key(address, ANY_NETWORK);
            self.maps.add_entry(key, entry);

            let is_local_target = |backend: &Backend| backend.is_local() && service.proxy.includes(backend);
            for (id, backend) in self.selected.iter().filter(|(_, backend)| is_local_target(backend)) {
                let target = service.proxy_target(id, dialed.port());
                // The VIP may belong to another network than the backend, where its entry for all ports does not apply.
                self.add_target(backend, tcp_port(dialed.port()), target.to_be());
                self.add_target(backend, tcp_port(target).with_flag(TARGET_PROXY), target.to_be());
            }
        }
    }

    /// Builds the entry that the port `number` has at a VIP with these backends.
    fn proxy_entry(&mut self, number: u16, candidates: &[Candidate<'_>]) -> ServiceEntry {
        let service = self.service;
        let set = self.intern_set(candidates);
        match service.published_at_vips(number) {
            Some(published) => self.vip_port_entry(published, candidates, set, Family::V4),
            None => ServiceEntry {
                service: self.index,
                tport: number.to_be(),
                flags: 0,
                set,
            },
        }
    }
}
