//! Lowers published ranges. The host leads them to a VIP, whose service for all other ports balances them.
//!
//! A sandbox does not mark them at the node's addresses. That would catch the replies to masqueraded clients whose own
//! port lies in the range.

use std::collections::BTreeMap;

use model::{Proto, Vni, spec::SourceIp};

use super::{
    super::{
        rules::{Allow, PublishedRange},
        table::{Family, TargetRange},
    },
    Lowering, PortTargets, Sandbox, address, addresses, timeouts_at,
};
use crate::desired::{BackendLocation, DesiredMesh, MeshService};

impl Lowering {
    pub(super) fn publish_ranges(&mut self, service: &MeshService, ways: &[PortTargets<'_>; 2]) {
        for range in &service.ranges {
            let destination = |way: &PortTargets<'_>| {
                if range.host {
                    return way.own.iter().min_by_key(|(_, _, b)| b.state).map(|(_, ip, _)| *ip);
                }
                way.vip.map(|(_, ip)| ip)
            };
            let networks = || {
                service
                    .vips
                    .keys()
                    .copied()
                    .chain(service.backends.values().map(|b| b.vni))
            };
            self.ranges
                .extend(ways.iter().filter_map(destination).map(|to| PublishedRange {
                    transport: range.proto.into(),
                    first: range.first,
                    last: range.last,
                    on: range.on.clone(),
                    to,
                    allow: Allow::of(&service.traffic),
                    networks: networks().collect(),
                    masquerade: service.traffic.source_ip == SourceIp::Masquerade,
                }));
            if range.proto == Proto::Sctp && !range.host {
                for (vni, vip) in &service.vips {
                    self.networks.entry(*vni).or_default().sctp_vips.extend(addresses(vip));
                }
            }
        }
    }
}

pub(super) fn targets(wanted: &DesiredMesh, networks: &BTreeMap<Vni, Sandbox>) -> BTreeMap<TargetRange, u32> {
    let mut out = BTreeMap::new();
    for service in wanted.services.values() {
        for range in service.ranges.iter().filter(|range| !range.host) {
            let target = |address| TargetRange {
                address,
                proto: range.proto,
                first: range.first,
                last: range.last,
            };
            for backend in service
                .backends
                .values()
                .filter(|b| matches!(b.location, BackendLocation::Local { .. }))
            {
                let timeouts = timeouts_at(backend, networks);
                let idle_s = if range.proto == Proto::Udp {
                    timeouts.udp
                } else {
                    timeouts.tcp
                };
                let own = [Family::V4, Family::V6].map(|family| address(backend, family));
                out.extend(own.into_iter().flatten().map(|ip| (target(ip), idle_s)));
            }
        }
    }
    out
}
