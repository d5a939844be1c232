//! Selects the published ports whose clients the eBPF data path leads through the host's forwarding rules.
//!
//! A port number is *concerned* if one of those rules may apply to it. A published port with such a number is
//! *filtered*.
//!
//! The programs normally take a client's packet before netfilter sees it. But they leave the packets
//! of a filtered port to the host, and take them back once the host has accepted them. `concerned_ports` in
//! `kernel/src/firewall/foreign_chains` reads the host's rules, and `mesh/src/rules/nft/filtered_ports.rs` has netd's.
//!
//! # Path of a packet
//!
//! 1. `from_netdev` finds the port's bit in the map `filtered_ports`, and leaves the packet to the host.
//! 2. DNAT leads it to the VIP, as with IPVS.
//! 3. A rule replaces the destination by 240.80.0.1 while the route is looked up. So one route in the table `local`
//!    serves all services, and no policy rule slows other lookups down.
//! 4. The forward hook, with `DOCKER-USER`, sees the VIP as the destination.
//! 5. A rule restores the original destination from conntrack, and marks the packet, which enters the veth `nvh0`.
//! 6. At the peer `nvhp`, `from_netdev` handles it like any client's packet.
//!
//! The programs see the same flow with and without this loop. So allow lists, policy and masquerading are unaffected,
//! and connections survive when a port's first rule comes or its last one goes. There are two exceptions. Conntrack
//! adopts an older connection only at a segment with data or a plain acknowledgement, so a FIN or a reset that comes
//! first is dropped. And if a client uses one source port towards two addresses of the node, conntrack changes that
//! port for the second flow, which then ends with the rules.
//!
//! Replies leave directly. Conntrack must see them too, or the client's next packets would be invalid. So the program
//! sends a marked copy of their headers to `lo`, which a rule drops behind conntrack.
//!
//! An ICMP error that the program sends in step 6 crosses the veth backwards. A client's error goes straight to the
//! backend. With `br_netfilter`, a bridge translates that error before the program sees it, so a rule in `netd-detour`
//! first copies it to `lo`.
//!
//! # Rejected alternatives
//!
//! - Compiling the host's rules to maps would have to repeat every match of iptables, and ipsets raise no events.
//! - The detour for fragments and masqueraded flows never reaches the forward hook.
//! - With an address for each port, as the NAT64 translator has, open connections would have to be cut or exempted at
//!   fail2ban's first ban. Rules for private destinations would not match either.
//! - Replies cannot pass the forward hook, since an older connection has no entry in conntrack until its client sends
//!   again.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::RangeInclusive,
};

use ebpf_abi::filtered_ports::PortBit;
use model::Proto;

use crate::{
    desired::{DesiredMesh, MeshService, vip_addresses},
    family::Family,
};

/// The port numbers to which the host's rules may apply. The ranges are sorted, and do not overlap.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConcernedPorts(BTreeMap<(Family, Proto), Vec<RangeInclusive<u16>>>);

impl ConcernedPorts {
    pub fn all() -> Self {
        let mut all = ConcernedPorts::default();
        for family in Family::ALL {
            for proto in [Proto::Tcp, Proto::Udp, Proto::Sctp] {
                all.insert(family, proto, 0..=u16::MAX);
            }
        }
        all
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn insert(&mut self, family: Family, proto: Proto, ports: RangeInclusive<u16>) {
        let ranges = self.0.entry((family, proto)).or_default();
        ranges.push(ports);
        ranges.sort_by_key(|range| *range.start());
        ranges.dedup_by(|next, range| {
            let touches = *next.start() <= range.end().saturating_add(1);
            if touches {
                *range = *range.start()..=*range.end().max(next.end());
            }
            touches
        });
    }

    pub fn remove(&mut self, family: Family, proto: Proto, ports: &RangeInclusive<u16>) {
        let below = ports.start().checked_sub(1).map(|last| 0..=last);
        let above = ports.end().checked_add(1).map(|first| first..=u16::MAX);
        let rest = below.into_iter().chain(above);
        let kept = Vec::from_iter(rest.flat_map(|side| self.parts_of(family, proto, side)));
        if kept.is_empty() {
            self.0.remove(&(family, proto));
        } else {
            self.0.insert((family, proto), kept);
        }
    }

    pub fn contains(&self, family: Family, proto: Proto, port: u16) -> bool {
        self.contains_any(family, proto, port..=port)
    }

    pub fn contains_any(&self, family: Family, proto: Proto, ports: RangeInclusive<u16>) -> bool {
        self.parts_of(family, proto, ports).next().is_some()
    }

    fn parts_of(
        &self,
        family: Family,
        proto: Proto,
        ports: RangeInclusive<u16>,
    ) -> impl Iterator<Item = RangeInclusive<u16>> {
        let ranges = self.0.get(&(family, proto)).into_iter().flatten();
        ranges
            .map(move |range| *range.start().max(ports.start())..=*range.end().min(ports.end()))
            .filter(|part| !part.is_empty())
    }

    /// Adds the ports in host mode whose targets are concerned, since rules see such a port by its target. Returns
    /// whether that has added any.
    pub fn add_host_mode_ports(&mut self, mesh: &DesiredMesh) -> bool {
        let mut has_grown = false;
        for port in mesh
            .services
            .values()
            .flat_map(|service| &service.ports)
            .filter(|port| port.host)
        {
            for family in Family::ALL {
                if self.contains(family, port.proto, port.target) && !self.contains(family, port.proto, port.published)
                {
                    self.insert(family, port.proto, port.published..=port.published);
                    has_grown = true;
                }
            }
        }
        has_grown
    }

    /// Returns the filtered ports of the services in `mesh`.
    pub fn select(&self, mesh: &DesiredMesh) -> BTreeSet<FilteredPort> {
        let mut selected = BTreeSet::new();
        if self.is_empty() {
            return selected;
        }
        for service in mesh.services.values() {
            for family in Family::ALL {
                self.select_single_ports(service, family, &mut selected);
                self.select_ranges(service, family, &mut selected);
            }
        }
        selected
    }

    fn select_single_ports(&self, service: &MeshService, family: Family, selected: &mut BTreeSet<FilteredPort>) {
        for port in service
            .ports
            .iter()
            .filter(|port| self.contains(family, port.proto, port.published))
        {
            // Translated clients pass the host's rules on their way to the translator.
            if family == Family::V6 && service.translates_port(port) {
                continue;
            }
            let Some(to) = choose_destination(service, family, port.host) else {
                continue;
            };

            // The rule that restores a port cannot correct SCTP's checksum.
            let shows_target = port.host && port.proto != Proto::Sctp;
            selected.extend(
                split_addresses(port.on.as_ref(), family)
                    .into_iter()
                    .map(|on| FilteredPort {
                        proto: port.proto,
                        first: port.published,
                        last: port.published,
                        on,
                        to,
                        target: Some(if shows_target { port.target } else { port.published }),
                    }),
            );
        }
    }

    fn select_ranges(&self, service: &MeshService, family: Family, selected: &mut BTreeSet<FilteredPort>) {
        for range in service
            .ranges
            .iter()
            .flat_map(|range| service.native_parts(range, family))
        {
            let Some(to) = choose_destination(service, family, range.host) else {
                continue;
            };
            for part in self.parts_of(family, range.proto, range.first..=range.last) {
                selected.extend(
                    split_addresses(range.on.as_ref(), family)
                        .into_iter()
                        .map(|on| FilteredPort {
                            proto: range.proto,
                            first: *part.start(),
                            last: *part.end(),
                            on,
                            to,
                            target: None,
                        }),
                );
            }
        }
    }
}

/// A filtered port or range, in one address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FilteredPort {
    pub proto: Proto,
    pub first: u16,
    pub last: u16,
    /// The address of the node on which it is published. `None` means all.
    pub on: Option<IpAddr>,
    /// The destination that the host's rules see. It has no effect on the choice of a backend.
    pub to: IpAddr,
    /// The port that they see. `None` for a range, which keeps its numbers.
    pub target: Option<u16>,
}

/// Returns the cells of the array `filtered_ports` that are not zero.
pub fn encode_bitmap(ports: &BTreeSet<FilteredPort>) -> BTreeMap<u32, u32> {
    let mut cells = BTreeMap::new();
    for port in ports {
        for number in port.first..=port.last {
            let bit = PortBit::new(port.to.is_ipv6(), port.proto.number().into(), number);
            *cells.entry(bit.cell).or_default() |= bit.mask;
        }
    }
    cells
}

/// Chooses [`FilteredPort::to`]: a VIP, or else a backend. Returns `None` if the host keeps the port for lack of one.
fn choose_destination(service: &MeshService, family: Family, host_mode: bool) -> Option<IpAddr> {
    let mut in_reach = service
        .backends
        .values()
        .filter(|backend| !host_mode || backend.is_local());
    let backend = in_reach.find_map(|backend| backend.address(family));
    if backend.is_none() && (host_mode || family == Family::V6) {
        return None;
    }

    let mut vips = Vec::from_iter(&service.vips);
    vips.sort_by_key(|(vni, _)| service.reply_rank(**vni));
    let mut addresses = vips.into_iter().flat_map(|(_, vip)| vip_addresses(vip));
    addresses.find(|address| Family::of(*address) == family).or(backend)
}

/// Lists the values of [`FilteredPort::on`] for a port. No client from the wire reaches a loopback address.
fn split_addresses(on: Option<&BTreeSet<IpAddr>>, family: Family) -> Vec<Option<IpAddr>> {
    let Some(addresses) = on else { return vec![None] };
    let reachable = addresses
        .iter()
        .filter(|address| Family::of(**address) == family && !address.is_loopback());
    reachable.copied().map(Some).collect()
}
