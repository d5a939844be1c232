//! Translated ports on the eBPF data path (`overlay/src/nat64.rs`).
//!
//! The programs leave the IPv6 packets of such a port to the host, whose rules ([`TranslatedPorts`]) lead them through
//! the translator. They return as IPv4 packets for an address that stands for the port, and has an entry of its own.
//! The node's IPv4 address would not do: the port may be bound to another one, or have an allow list.

use std::{collections::BTreeSet, net::IpAddr};

use ebpf_abi::nat64::{SVC_NAT64, embed, port_address, range_address};
use model::Map;

use super::{
    super::{
        options,
        published_keys::{ANY_NETWORK, encode_address},
    },
    Candidate, KEEP_PORT, ServiceBuilder, ServiceEntry, WirePort, one_backend_per_task,
};
use crate::{
    desired::{DesiredMesh, MeshPort, is_publishable},
    family::Family,
    rules::{Allow, Published, PublishedRange, Transport},
};

/// The input of the host's rules for the translated ports. Clones share their single ports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TranslatedPorts {
    /// Several services may publish one port number, on different addresses of the node.
    by_number: Map<(Transport, u16), BTreeSet<Published>>,
    pub ranges: BTreeSet<PublishedRange>,
}

impl TranslatedPorts {
    pub fn of(mesh: &DesiredMesh) -> Self {
        let mut translated = TranslatedPorts::default();
        let mut claimed = BTreeSet::new();
        for (index, service) in &mesh.services {
            for port in &service.ports {
                // As in the maps, the service with the lower index wins a contested port.
                if service.translates_port(port) && claimed.insert((port.proto, port.published, &port.on)) {
                    translated.insert(Published {
                        transport: port.proto.into(),
                        port: port.published,
                        on: port.on.as_ref().map(publishable_addresses),
                        v4: None,
                        v6: Some(embed(port_address(port.mark))),
                        target: port.published,
                        allow: Allow::of_translated(service),
                        masquerade: false,
                    });
                }
            }

            for range in service.ranges.iter().flat_map(|range| service.translated_parts(range)) {
                translated.ranges.insert(PublishedRange {
                    transport: range.proto.into(),
                    first: range.first,
                    last: range.last,
                    on: range.on.as_ref().map(publishable_addresses),
                    to: embed(range_address(*index)).into(),
                    allow: Allow::of_translated(service),
                    networks: BTreeSet::new(),
                    masquerade: false,
                });
            }
        }
        translated
    }

    /// All single ports.
    pub fn ports(&self) -> BTreeSet<Published> {
        self.by_number.values().flatten().cloned().collect()
    }

    /// Replaces the ports of the services in `before` by those in `after`.
    pub fn replace(&mut self, before: &DesiredMesh, after: &DesiredMesh) {
        let old = TranslatedPorts::of(before);
        let new = TranslatedPorts::of(after);
        if old == new {
            return;
        }

        for port in old.ports() {
            self.remove(&port);
        }
        for port in new.ports() {
            self.insert(port);
        }
        self.ranges.retain(|range| !old.ranges.contains(range));
        self.ranges.extend(new.ranges);
    }

    /// Returns the single ports that differ in `now`, as they were and as they are, or `None` if a range differs.
    ///
    /// Both sets also hold the unchanged ports with the protocol and number of a changed one. So no port outside them
    /// shares an entry of a lookup list with a port inside.
    pub fn changed_ports(&self, now: &TranslatedPorts) -> Option<[BTreeSet<Published>; 2]> {
        if self.ranges != now.ranges {
            return None;
        }

        let mut before = BTreeSet::new();
        let mut after = BTreeSet::new();
        for (_, old, new) in self.by_number.diff(&now.by_number) {
            before.extend(old.into_iter().flatten().cloned());
            after.extend(new.into_iter().flatten().cloned());
        }
        Some([before, after])
    }

    fn insert(&mut self, port: Published) {
        self.by_number.or_default((port.transport, port.port)).insert(port);
    }

    fn remove(&mut self, port: &Published) {
        let number = (port.transport, port.port);
        if let Some(ports) = self.by_number.get_mut(&number) {
            ports.remove(port);
            if ports.is_empty() {
                self.by_number.remove(&number);
            }
        }
    }
}

fn publishable_addresses(on: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
    on.iter().copied().filter(is_publishable).collect()
}

impl<'a> ServiceBuilder<'a> {
    /// Adds the entries at which translated packets arrive.
    pub(super) fn add_translator_entries(&mut self) {
        let service = self.service;
        for port in &service.ports {
            let has_ipv6_address = port.on.as_ref().is_none_or(|on| on.iter().any(IpAddr::is_ipv6));
            if has_ipv6_address && self.may_have_translated_flows(port) {
                let candidates = self.ipv4_candidates(port.host);
                let set = self.intern_set(&candidates);
                let mut entry = self.port_entry(port, &candidates, set, Family::V4);
                entry.flags |= self.translator_flags(port.host);
                let address = encode_address(port_address(port.mark).into());
                self.maps
                    .add_entry(WirePort::of(port).service_key(address, ANY_NETWORK), entry);
            }
        }

        for range in service.ranges.iter().flat_map(|range| service.translated_parts(range)) {
            let candidates = self.ipv4_candidates(range.host);
            let entry = ServiceEntry {
                service: self.index,
                tport: KEEP_PORT,
                flags: self.translator_flags(range.host),
                set: self.intern_set(&candidates),
            };
            let address = encode_address(range_address(self.index).into());
            self.maps
                .add_range(WirePort::WILDCARD.service_key(address, ANY_NETWORK), &range, entry);
        }
    }

    fn ipv4_candidates(&self, host_mode: bool) -> Vec<Candidate<'a>> {
        let mut candidates = one_backend_per_task(self.service, self.backends, Family::V4, None);
        candidates.retain(|(_, backend)| !host_mode || backend.is_local());
        candidates
    }

    fn translator_flags(&self, host_mode: bool) -> u16 {
        options::published_flags(self.service, host_mode) | SVC_NAT64
    }

    /// The flag for the entries at the node's addresses. IPv6 has it while a backend may have translated connections.
    pub(super) fn nat64_flag(&self, port: &MeshPort, family: Family) -> u16 {
        if family == Family::V6 && self.may_have_translated_flows(port) {
            SVC_NAT64
        } else {
            0
        }
    }

    /// Translated connections go on after a backend with IPv6 has begun to take the new ones.
    fn may_have_translated_flows(&self, port: &MeshPort) -> bool {
        let service = self.service;
        let Some(nat64) = &service.nat64 else { return false };
        service.translates_port(port)
            || nat64.ipv4_ports.keys().any(|id| service.refuses_ipv6(id, port))
            || self.has_task_without_ipv6()
    }

    /// A task on several networks needs an IPv6 address on only one of them.
    fn has_task_without_ipv6(&self) -> bool {
        let count_tasks = |family| one_backend_per_task(self.service, self.backends, family, None).len();
        self.backends.iter().any(|(_, backend)| backend.v6.is_none())
            && count_tasks(Family::V6) < count_tasks(Family::V4)
    }

    /// Whether the host gets all packets of `port`. A draining backend that listens on IPv6 still needs an entry.
    pub(super) fn is_wholly_translated(&self, port: &MeshPort, candidates: &[Candidate<'_>], family: Family) -> bool {
        let service = self.service;
        family == Family::V6
            && service.translates_port(port)
            && candidates.iter().all(|(id, _)| {
                service.refuses_ipv6(id, port) || service.silent.get(*id).is_some_and(|ports| ports.contains(port))
            })
    }
}
