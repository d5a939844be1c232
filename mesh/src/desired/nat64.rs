//! Decides which published ports translate their IPv6 clients to IPv4 (`overlay/src/nat64.rs`).
//!
//! Translation hides the client's address, so it is the last resort: while any backend takes IPv6 on a port, IPv6
//! clients go to such backends alone.
//!
//! An endpoint's row names the targets on which it listens for IPv4 alone. It keeps them when their listeners close, so
//! that a task which shuts down keeps its connections.
//!
//! The choice can change during a rolling update. On IPVS, conntrack keeps each connection on its way. On eBPF, a port
//! has an IPv6 entry while a backend listens on IPv6. While another backend does not, that entry has `SVC_NAT64`. It
//! then leaves to the host the TCP segments of unknown flows, and all new flows if it has no active backend.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use ipnet::IpNet;
use model::row::Ipv4Ports;

use super::{Backend, BackendId, BackendState, MeshPort, MeshRange, MeshService};
use crate::family::Family;

/// The facts about a service on which translation depends.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Nat64 {
    /// The backends that have an IPv6 address, but listen on some ports for IPv4 alone.
    pub ipv4_ports: BTreeMap<BackendId, Ipv4Ports>,
    /// The IPv6 subnets of the service's networks, to whose tasks no allow list applies. Those on which the service
    /// enforces policy are left out.
    pub own_subnets: BTreeSet<IpNet>,
}

impl MeshService {
    /// Like [`MeshService::takes_new_flows`], for the flows of one family.
    pub(crate) fn takes_new_flows_in(
        &self,
        family: Family,
        id: &BackendId,
        backend: &Backend,
        port: &MeshPort,
    ) -> bool {
        self.takes_new_flows(id, backend, port) && (family == Family::V4 || !self.refuses_ipv6(id, port))
    }

    /// Whether a backend listens on the target of `port` for IPv4 alone.
    pub(crate) fn refuses_ipv6(&self, id: &BackendId, port: &MeshPort) -> bool {
        let target = self.target(id, port);
        let ipv4_ports = self.nat64.as_ref().and_then(|nat64| nat64.ipv4_ports.get(id));
        ipv4_ports.is_some_and(|ipv4_ports| ipv4_ports.covers(port.proto, target..=target))
    }

    /// Whether new IPv6 flows to `port` are translated.
    pub(crate) fn translates_port(&self, port: &MeshPort) -> bool {
        let mut backends = self.ipv6_backends(port.host);
        self.lacks_ipv6(port.host, |id| self.refuses_ipv6(id, port))
            && !backends.any(|(id, backend)| self.takes_new_flows_in(Family::V6, id, backend, port))
    }

    /// The parts of `range` whose new IPv6 flows are translated, in ascending order. A range leads to all backends, so
    /// one that refuses a port is enough.
    pub(crate) fn translated_parts(&self, range: &MeshRange) -> Vec<MeshRange> {
        let Some(nat64) = &self.nat64 else { return Vec::new() };
        if self.lacks_ipv6(range.host, |_| false) {
            return vec![range.clone()];
        }

        let runs = self
            .ipv6_backends(range.host)
            .filter_map(|(id, _)| nat64.ipv4_ports.get(id))
            .flat_map(|ports| ports.runs_within(range.proto, range.first..=range.last));
        let mut parts: Vec<MeshRange> = Vec::new();
        for (first, last) in BTreeSet::from_iter(runs.map(RangeInclusive::into_inner)) {
            match parts.last_mut() {
                Some(part) if first <= part.last.saturating_add(1) => part.last = part.last.max(last),
                _ => parts.push(MeshRange {
                    first,
                    last,
                    ..range.clone()
                }),
            }
        }
        parts
    }

    /// The parts of `range` that the clients of `family` reach without translation.
    pub(crate) fn native_parts(&self, range: &MeshRange, family: Family) -> Vec<MeshRange> {
        let mut rest = range.clone();
        if family == Family::V4 {
            return vec![rest];
        }

        let mut parts = Vec::new();
        for translated in self.translated_parts(range) {
            if rest.first < translated.first {
                parts.push(MeshRange {
                    last: translated.first - 1,
                    ..rest.clone()
                });
            }
            if translated.last == rest.last {
                return parts;
            }
            rest.first = translated.last + 1;
        }
        parts.push(rest);
        parts
    }

    /// Whether translation is on, and the backends in reach have no IPv6 address, or the active ones have none, or
    /// one with such an address `refuses`.
    fn lacks_ipv6(&self, host_mode: bool, refuses: impl Fn(&BackendId) -> bool) -> bool {
        // Without a local backend, the host keeps a port in host mode.
        if self.nat64.is_none() || (host_mode && !self.backends.values().any(Backend::is_local)) {
            return false;
        }

        let mut active = self
            .backends
            .values()
            .filter(|backend| backend.state == BackendState::Active && (!host_mode || backend.is_local()))
            .peekable();
        if active.peek().is_some() && active.all(|backend| backend.v6.is_none()) {
            return true;
        }

        let mut backends = self.ipv6_backends(host_mode).peekable();
        backends.peek().is_none() || backends.any(|(id, _)| refuses(id))
    }

    fn ipv6_backends(&self, host_mode: bool) -> impl Iterator<Item = (&BackendId, &Backend)> {
        let backends = self.backends.iter();
        backends.filter(move |(_, backend)| backend.v6.is_some() && (!host_mode || backend.is_local()))
    }
}
