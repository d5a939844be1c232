//! Finds the ports on which this node's tasks listen, by asking the kernel in each task's namespace.
//!
//! The ports decide when an endpoint is ready for traffic. This module reads them, and `listener_watch`
//! decides when to read them again.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Mutex,
};

use kernel::{
    bpf::socket_events::{NetnsCookie, SocketEvents},
    netns::{self, Netns},
    sockdiag::{self, ListeningPorts},
};
use model::{EndpointId, EndpointRow, Intent, Proto, PublishMode, intent::Network, row::Ipv4Ports};
use netd_util::IgnorePoison;

use super::{Endpoint, Endpoints};
use crate::dns_server::ADDRESS;

/// How many closed listeners of each protocol an endpoint remembers. Clients' UDP sockets come and go without end.
const MAX_CLOSED_LISTENERS: usize = 64;
/// From here on, a new namespace gives ports to clients (`net.ipv4.ip_local_port_range`).
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// Stores each namespace's listening ports in its endpoints. Those of an unreadable namespace keep their last ports.
pub async fn refresh(endpoints: &Mutex<Endpoints>) {
    let mut by_path: BTreeMap<PathBuf, Vec<EndpointId>> = BTreeMap::new();
    for (id, endpoint) in endpoints
        .lock()
        .ignore_poison()
        .all()
        .iter()
        .filter(|(_, endpoint)| !endpoint.ended)
    {
        by_path.entry(endpoint.netns.clone()).or_default().push(id.clone());
    }

    let scan = netd_support::sync::spawn_blocking(move || {
        by_path
            .into_iter()
            .filter_map(|(path, ids)| {
                let (ports, _cookie) = read_namespace(&path, None)?;
                Some((ids, ports))
            })
            .collect::<Vec<_>>()
    });
    let Ok(found) = scan.await else { return };

    let mut table = endpoints.lock().ignore_poison();
    for (ids, ports) in found {
        for id in ids {
            table.set_listening(&id, &ports);
        }
    }
}

/// Reads the listening ports of the namespace at `path`. Returns `None` if it is unreadable. Blocking.
///
/// If `events` could be armed to report the namespace's next change, also returns the cookie that identifies
/// the namespace in those reports.
pub(crate) fn read_namespace(
    path: &Path,
    events: Option<&SocketEvents>,
) -> Option<(ListeningPorts, Option<NetnsCookie>)> {
    let read = || {
        // Arm first, so that a change during the read is not missed.
        let cookie = events.and_then(|events| events.arm().ok());
        Some((sockdiag::listening_ports(ADDRESS).ok()?, cookie))
    };
    netns::visit(&Netns::open(path).ok()?, read).ok()?
}

impl Endpoint {
    /// The targets of published and mapped ports on which it listens for IPv4 alone. Without any IPv6 listener that
    /// is every port, since those that it opens later will hardly differ.
    ///
    /// A range counts as a whole, if it has listeners and none of them accepts IPv6. In a range with listeners of
    /// both kinds, each run of those for IPv4 counts.
    pub fn ports_without_ipv6(&self, intent: &Intent) -> Ipv4Ports {
        if are_all_ipv4(self.listeners_by_family.values()) {
            return Ipv4Ports::all();
        }

        let mut targets = self.published(intent);
        targets.extend(self.mapped_ports().map(|(_, port)| (port.proto, port.target)));
        let ranges = self
            .find_service(intent)
            .into_iter()
            .flat_map(|service| &service.spec.port_ranges);
        let ranges = ranges.map(|range| (range.proto, range.first..=range.last));

        let mut whole = Vec::new();
        let mut partial = Vec::new();
        for (proto, ports) in ranges.chain(targets.into_iter().map(|(proto, port)| (proto, port..=port))) {
            let listeners = self
                .listeners_by_family
                .range((proto, *ports.start())..=(proto, *ports.end()));
            if are_all_ipv4(listeners.clone().map(|(_, accepts_ipv6)| accepts_ipv6)) {
                whole.push((proto, ports));
            } else {
                let listeners = Vec::from_iter(listeners.map(|((_, port), accepts_ipv6)| (*port, *accepts_ipv6)));
                partial.extend(find_ipv4_runs(&listeners).map(|run| (proto, run)));
            }
        }

        // A row has room for few runs, and one range must not take them all.
        whole.into_iter().chain(partial).collect()
    }

    /// Computes [`EndpointRow::has_bound_target`]. `network` must be the endpoint's.
    pub(crate) fn has_bound_target(&self, intent: &Intent, network: &Network) -> bool {
        let Some(service) = self.find_service(intent).filter(|_| !self.bound_only.is_empty()) else {
            return false;
        };
        let targets = self.published(intent);
        let ranges = &service.spec.port_ranges;
        let is_in_range = |(proto, port): (Proto, u16)| ranges.iter().any(|range| range.has(proto, port));

        let is_server = |(proto, port): (Proto, u16)| {
            let may_be_client = proto == Proto::Udp && port >= FIRST_EPHEMERAL_PORT;
            targets.contains(&(proto, port)) || (is_in_range((proto, port)) && !may_be_client)
        };

        // A client's socket may get a port of a range by chance. It must not take the ports from a wildcard server.
        let bound_ports = BTreeSet::from_iter(self.bound_only.iter().map(|(proto, at)| (*proto, at.port())));
        let mut wildcards = self.listening.difference(&bound_ports);
        let has_wildcard_server = wildcards.any(|&(proto, port)| proto == Proto::Udp && is_server((proto, port)));

        self.bound_only.iter().any(|(proto, at)| {
            let port = (*proto, at.port());
            let is_target = is_server(port) || (is_in_range(port) && !has_wildcard_server);
            is_target && network.offset_of(at.ip()) == Some(self.offset)
        })
    }

    /// Computes [`EndpointRow::listening`].
    pub(crate) fn listed_ports(&self, intent: &Intent) -> Vec<(Proto, u16)> {
        let expected = self.expected_ports(intent);
        // A listed port is kept at the VIP. The target of another port must stay listed, or it would get no flows.
        let hidden = &self.redirected_ports_bound_elsewhere(intent) - &expected;
        if hidden.is_empty() {
            return EndpointRow::list(&self.listening, &expected);
        }
        EndpointRow::list(&(&self.listening - &hidden), &expected)
    }

    /// The redirected ports on whose numbers the task listens only at other addresses, such as that of another
    /// network. This endpoint's VIP must go on translating them.
    fn redirected_ports_bound_elsewhere(&self, intent: &Intent) -> BTreeSet<(Proto, u16)> {
        let Some((_, network)) = intent.network_by_vni(self.vni) else {
            return BTreeSet::new();
        };

        let mut here = BTreeSet::new();
        let mut elsewhere = BTreeSet::new();
        for (proto, at) in &self.bound_only {
            if network.offset_of(at.ip()) == Some(self.offset) {
                here.insert((*proto, at.port()));
            } else {
                elsewhere.insert((*proto, at.port()));
            }
        }
        &(&elsewhere - &here) & &self.redirected_ports(intent)
    }

    /// Computes [`EndpointRow::unlisted_ports`] for a row whose listening ports are `listed`.
    pub(crate) fn unlisted_ports(&self, intent: &Intent, listed: &[(Proto, u16)]) -> Vec<(Proto, u16)> {
        let mut ports = &self.redirected_ports(intent) - &self.redirected_ports_bound_elsewhere(intent);
        ports.retain(|port| self.listening.contains(port) || (self.draining && self.closed_listeners.contains(port)));
        ports.retain(|port| !listed.contains(port));
        ports.into_iter().take(EndpointRow::MAX_UNLISTED).collect()
    }

    /// The published ports that lead to another port of this endpoint, and that its VIP has too.
    fn redirected_ports(&self, intent: &Intent) -> BTreeSet<(Proto, u16)> {
        let Some(service) = self.find_service(intent) else {
            return BTreeSet::new();
        };
        let redirected = service.ports.values().filter(|port| {
            let target = self.target(service, port).unwrap_or(port.spec.target);
            port.spec.mode != PublishMode::Host && target != port.spec.published
        });
        redirected.map(|port| (port.spec.proto, port.spec.published)).collect()
    }

    /// Adds to [`Endpoint::closed_listeners`]. Nothing of a UDP socket outlives it, so those are left out.
    ///
    /// Only a draining endpoint remembers any. A ready one would attract the port's new flows, and refuse them all.
    pub(super) fn note_closed_listeners(&mut self, ports: impl Iterator<Item = (Proto, u16)>) {
        if !self.draining {
            self.closed_listeners.clear();
            return;
        }
        self.closed_listeners
            .extend(ports.filter(|(proto, _)| *proto != Proto::Udp));
    }
}

/// Joins the listeners for IPv4 between which none accepts IPv6. Each listener is a port, and whether it accepts IPv6.
fn find_ipv4_runs(listeners: &[(u16, bool)]) -> impl Iterator<Item = RangeInclusive<u16>> {
    listeners
        .split(|(_, accepts_ipv6)| *accepts_ipv6)
        .filter_map(|run| Some(run.first()?.0..=run.last()?.0))
}

/// Whether there are listeners, and none of them accepts IPv6.
fn are_all_ipv4<'a>(accept_ipv6: impl Iterator<Item = &'a bool>) -> bool {
    let mut accept_ipv6 = accept_ipv6.peekable();
    accept_ipv6.peek().is_some() && accept_ipv6.all(|accepts| !accepts)
}

/// Computes [`Endpoint::listeners_by_family`] from its `former` value. Of too many closed ports the lowest stay,
/// because clients' sockets have high ones.
fn merge_listeners(former: &BTreeMap<(Proto, u16), bool>, ports: &ListeningPorts) -> BTreeMap<(Proto, u16), bool> {
    let mut merged = BTreeMap::from_iter(ports.reachable.iter().map(|port| (*port, ports.ipv6.contains(port))));
    for proto in [Proto::Tcp, Proto::Udp, Proto::Sctp] {
        let closed_ipv4 = former
            .range((proto, 0)..=(proto, u16::MAX))
            .filter(|(port, accepts_ipv6)| !**accepts_ipv6 && !ports.reachable.contains(*port));
        merged.extend(closed_ipv4.take(MAX_CLOSED_LISTENERS));
    }
    merged
}

impl Endpoints {
    /// Stores an endpoint's ports, and returns whether they have changed.
    pub(crate) fn set_listening(&mut self, id: &EndpointId, ports: &ListeningPorts) -> bool {
        let mut changed = false;
        self.update_volatile(id, |endpoint| {
            changed = endpoint.listening != ports.reachable
                || endpoint.loopback != ports.loopback
                || endpoint.ipv4_only != ports.ipv4_only;
            endpoint.ipv4_only = ports.ipv4_only;

            let former = std::mem::replace(&mut endpoint.listening, ports.reachable.clone());
            endpoint.note_closed_listeners(former.difference(&ports.reachable).copied());
            // The task may have opened one of them again.
            endpoint.closed_listeners.retain(|port| !ports.reachable.contains(port));
            endpoint.loopback = ports.loopback.clone();

            // A closed listener still counts only on the network to whose address it was bound.
            let mut bound_only = endpoint.bound_only.clone();
            bound_only.retain(|(proto, at)| endpoint.closed_listeners.contains(&(*proto, at.port())));
            bound_only.extend(&ports.bound_only);
            changed |= endpoint.bound_only != bound_only;
            endpoint.bound_only = bound_only;

            if !ports.reachable.is_empty() {
                let by_family = merge_listeners(&endpoint.listeners_by_family, ports);
                changed |= endpoint.listeners_by_family != by_family;
                endpoint.listeners_by_family = by_family;
            }
        });
        changed
    }

    /// Forgets the closed listeners on ports that no VIP would redirect.
    pub(super) fn forget_unpublished_listeners(&mut self, intent: &Intent, id: &EndpointId) {
        let Some(endpoint) = self.get(id).filter(|endpoint| !endpoint.closed_listeners.is_empty()) else {
            return;
        };
        let needed = &endpoint.closed_listeners & &endpoint.redirected_ports(intent);
        if needed != endpoint.closed_listeners {
            self.update_volatile(id, |endpoint| endpoint.closed_listeners = needed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_ipv4_listener_counts_until_one_for_ipv6_takes_its_port() {
        const WEB: (Proto, u16) = (Proto::Tcp, 80);
        const METRICS: (Proto, u16) = (Proto::Tcp, 9100);
        let mut ports = ListeningPorts {
            reachable: [METRICS].into(),
            ipv6: [METRICS].into(),
            ..ListeningPorts::default()
        };
        let former = BTreeMap::from([(WEB, false), (METRICS, true)]);
        assert_eq!(merge_listeners(&former, &ports), former);

        ports.reachable.insert(WEB);
        ports.ipv6.insert(WEB);
        assert!(merge_listeners(&former, &ports)[&WEB]);
    }
}
