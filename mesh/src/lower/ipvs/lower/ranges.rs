//! Lowers published ranges of ports for the IPVS data path.
//!
//! The host translates a range's packets to the service's virtual address (VIP). There the IPVS service for the
//! VIP's unpublished ports balances them, so a range needs no IPVS service of its own.
//!
//! The tasks on the service's own networks usually do not pass the host: see [`super::near_ranges`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ebpf_abi::nat64;
use model::{Vni, spec::SourceIp};

use super::{
    super::table::{Family, TargetClients, TargetRange},
    Lowering, PortTargets, Sandbox, idle_timeout,
};
use crate::{
    desired::{DesiredMesh, MeshRange, MeshService},
    rules::{Allow, PublishedRange},
};

impl Lowering {
    /// Publishes each range of `service` in the address families in which it has a destination.
    pub(super) fn publish_ranges(
        &mut self,
        wanted: &DesiredMesh,
        service: &MeshService,
        by_family: &[PortTargets<'_>; 2],
    ) {
        // Only at the prefix of a `local` route do the service's own networks reach a range through the host.
        let mut networks = BTreeSet::new();
        if !wanted.local_prefixes.is_empty() {
            networks.extend(service.vips.keys());
            networks.extend(service.backends.values().map(|backend| backend.vni));
        }

        for range in &service.ranges {
            for (part, to) in split_by_destination(service, range, by_family) {
                let mut published = PublishedRange {
                    transport: range.proto.into(),
                    first: part.first,
                    last: part.last,
                    on: range.on.clone(),
                    to,
                    allow: Allow::of(&service.traffic),
                    networks: networks.clone(),
                    masquerade: service.traffic.source_ip == SourceIp::Masquerade,
                };
                if nat64::extract(to).is_some() {
                    published.allow = Allow::of_translated(service);
                    published.networks.clear();
                }
                self.ranges.insert(published);
            }
        }
    }
}

/// The parts of a range in both families, each with its destination.
fn split_by_destination(
    service: &MeshService,
    range: &MeshRange,
    by_family: &[PortTargets<'_>; 2],
) -> Vec<(MeshRange, IpAddr)> {
    let mut parts = Vec::new();
    for to in by_family.iter().filter_map(|targets| range_destination(range, targets)) {
        parts.extend(
            service
                .native_parts(range, Family::of(to))
                .into_iter()
                .map(|part| (part, to)),
        );
        if let IpAddr::V4(v4) = to {
            let translator = IpAddr::V6(nat64::embed(v4));
            parts.extend(
                service
                    .translated_parts(range)
                    .into_iter()
                    .map(|part| (part, translator)),
            );
        }
    }
    parts
}

/// The address to which the host translates a range: the VIP, or in host mode a local backend, if possible active.
fn range_destination(range: &MeshRange, targets: &PortTargets<'_>) -> Option<IpAddr> {
    if !range.host {
        return targets.vip;
    }
    let best = targets.local.iter().min_by_key(|candidate| candidate.backend.state)?;
    Some(best.address)
}

/// The ports of local backends to which ranges and ports in host mode lead, with their idle timeouts in seconds.
pub(super) fn local_target_ranges(
    wanted: &DesiredMesh,
    networks: &BTreeMap<Vni, Sandbox>,
) -> BTreeMap<TargetRange, u32> {
    let mut targets = BTreeMap::new();
    for service in wanted.services.values() {
        for (id, backend) in service.backends.iter().filter(|(_, backend)| backend.is_local()) {
            let ranges = service.ranges.iter();
            let of_ranges = ranges.map(|range| (range.proto, range.first, range.last, range.host));
            let of_ports = service.ports.iter().filter(|port| port.host).map(|port| {
                let target = service.target(id, port);
                (port.proto, target, target, port.host)
            });

            for (proto, first, last, is_host_mode) in of_ranges.chain(of_ports) {
                let clients = if is_host_mode {
                    TargetClients::ThisNode
                } else {
                    TargetClients::All
                };
                for address in backend.addresses() {
                    let target = TargetRange {
                        address,
                        proto,
                        first,
                        last,
                        clients,
                    };
                    targets.insert(target, idle_timeout(backend, proto, networks));
                }
            }
        }
    }
    targets
}
