//! Judges the entries of the host's conntrack table.
//!
//! Other programs share that table. So an entry can be stale only if it has a port that netd forwards, or is
//! translated from or to an address of netd's networks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
};

use ebpf_abi::nat64;
use ipnet::IpNet;
use model::Map;

use crate::{
    desired::is_publishable,
    filtered_ports::FilteredPort,
    rules::{Published, PublishedRange, Transport},
};

/// The source and the destination of one direction of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ends {
    pub from: SocketAddr,
    pub to: SocketAddr,
}

/// An entry of conntrack. Both directions are as they arrive at the host, before any translation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrackedFlow {
    pub transport: Transport,
    pub request: Ends,
    pub reply: Ends,
    pub is_answered: bool,
}

/// Why an entry must go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaleReason {
    /// It is translated from or to the address of a task or service that has gone.
    AddressReleased,
    /// Its port now leads somewhere else.
    PortChanged,
    PortUnpublished,
    /// It has left from a port that is published, or just was, so the peer's datagrams count as its replies.
    HidesPort,
}

/// Who has an address of a network. Services are named by their indices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressHolder {
    Vip { service: u32 },
    LocalEndpoint { service: Option<u32> },
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Forwarding {
    /// The host's addresses to which it applies. `None` means all.
    on: Option<BTreeSet<IpAddr>>,
    to: IpAddr,
    /// `None` keeps the port.
    target: Option<u16>,
}

/// The ports whose destination the host's rules translate. Clones share their single ports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ForwardedPorts {
    ports: Map<(Transport, u16), Vec<Forwarding>>,
    ranges: Vec<(Transport, RangeInclusive<u16>, Forwarding)>,
}

impl ForwardedPorts {
    pub fn new(ports: &BTreeSet<Published>, ranges: &BTreeSet<PublishedRange>) -> Self {
        let mut forwarded = ForwardedPorts::default();
        forwarded.add_ports(ports);
        for range in ranges {
            let forwarding = Forwarding {
                on: range.on.clone(),
                to: range.to,
                target: None,
            };
            forwarded
                .ranges
                .push((range.transport, range.first..=range.last, forwarding));
        }
        forwarded
    }

    pub fn of_filtered(ports: &BTreeSet<FilteredPort>) -> Self {
        let mut forwarded = ForwardedPorts::default();
        for port in ports {
            let forwarding = Forwarding {
                on: port.on.map(|address| [address].into()),
                to: port.to,
                target: port.target,
            };
            if port.target.is_some() {
                forwarded
                    .ports
                    .or_default((port.proto.into(), port.first))
                    .push(forwarding);
            } else {
                forwarded
                    .ranges
                    .push((port.proto.into(), port.first..=port.last, forwarding));
            }
        }
        forwarded
    }

    /// Replaces some single ports.
    ///
    /// If either set has a port, `before` must hold all former ports with that protocol and number, and `after` all
    /// new ones.
    pub fn replace_ports(&mut self, before: &BTreeSet<Published>, after: &BTreeSet<Published>) {
        for port in before {
            self.ports.remove(&(port.transport, port.port));
        }
        self.add_ports(after);
    }

    fn add_ports(&mut self, ports: &BTreeSet<Published>) {
        // A port on single addresses sorts last, but its rule comes first.
        for port in ports.iter().rev() {
            for to in port.v4.map(IpAddr::V4).into_iter().chain(port.v6.map(IpAddr::V6)) {
                self.ports.or_default((port.transport, port.port)).push(Forwarding {
                    on: port.on.clone(),
                    to,
                    target: Some(port.target),
                });
            }
        }
    }

    fn find(&self, transport: Transport, at: SocketAddr) -> Option<&Forwarding> {
        let single = self.ports.get(&(transport, at.port())).into_iter().flatten();
        let ranges = self
            .ranges
            .iter()
            .filter(|(of_range, ports, _)| *of_range == transport && ports.contains(&at.port()))
            .map(|(_, _, forwarding)| forwarding);
        single.chain(ranges).find(|forwarding| {
            forwarding.to.is_ipv4() == at.is_ipv4() && forwarding.on.as_ref().is_none_or(|on| on.contains(&at.ip()))
        })
    }
}

/// What the host's rules do with a new flow.
#[derive(Debug, Clone, Default)]
pub struct HostTranslations {
    pub ports: ForwardedPorts,
    /// The [filtered ports](crate::filtered_ports) of the eBPF data path. `None` if the node has never had any.
    pub filtered: Option<ForwardedPorts>,
    /// The host's addresses and `local` routes.
    pub local: Vec<IpNet>,
    /// The subnets of all networks.
    pub subnets: Vec<IpNet>,
    pub holders: BTreeMap<IpAddr, AddressHolder>,
    /// Each service's VIPs on the network from which its tasks' UDP replies come.
    pub main_vips: BTreeSet<IpAddr>,
    /// The addresses that have lost or changed their holder since the entries were last judged.
    pub released: BTreeSet<IpAddr>,
    /// The requests of the UDP clients whose entries were deleted lately, because their port had changed.
    pub moved_clients: BTreeSet<Ends>,
    /// The local endpoints that keep their UDP flows in host mode, each with a target port, or `None` for ranges.
    pub serving: BTreeSet<(IpAddr, Option<u16>)>,
}

impl HostTranslations {
    /// Returns why the entry must be deleted, or `None` if it stays.
    pub fn judge(&self, flow: &TrackedFlow) -> Option<StaleReason> {
        let TrackedFlow { request, reply, .. } = flow;
        let server = reply.from;
        let has_dnat = server != request.to;
        let has_snat = reply.to != request.from;

        // The translator leads an IPv6 client on to an IPv4 address.
        let behind_translator = nat64::extract(server.ip());
        let server_address = behind_translator.map_or(server.ip(), IpAddr::V4);
        let has_released_end = self.released.contains(&request.from.ip()) || self.released.contains(&server_address);
        if (has_dnat || has_snat) && has_released_end {
            return Some(StaleReason::AddressReleased);
        }
        // The programs keep the flow of a filtered port on its backend, so even an open connection can lose its entry.
        if let Some(filtered) = &self.filtered
            && has_dnat
            && self.is_local(request.to.ip())
            && self.is_in_network(server.ip())
        {
            let forwarding = filtered.find(flow.transport, request.to);
            let wanted = forwarding.map(|port| SocketAddr::new(port.to, port.target.unwrap_or(request.to.port())));
            return (wanted != Some(server)).then_some(StaleReason::PortChanged);
        }

        // A connection stays with the server that has accepted it, and ends by itself.
        if flow.transport != Transport::Udp && flow.is_answered {
            return None;
        }

        if let Some(forwarding) = self.find_forwarding(flow.transport, request.to) {
            let is_current = server.port() == forwarding.target.unwrap_or(request.to.port())
                && (self.is_same_destination(server.ip(), forwarding.to)
                    || (flow.transport == Transport::Udp && self.is_serving_sibling(server.ip(), forwarding)));
            return (!is_current).then_some(StaleReason::PortChanged);
        }
        if flow.transport != Transport::Udp {
            return None;
        }

        if has_dnat {
            let was_published =
                self.is_local(request.to.ip()) && (behind_translator.is_some() || self.is_in_network(server.ip()));
            return was_published.then_some(StaleReason::PortUnpublished);
        }
        self.hides_port(flow).then_some(StaleReason::HidesPort)
    }

    /// Whether an outgoing UDP flow takes datagrams away from a published port. That happens between peers that use
    /// one port at both ends, as WireGuard and SIP do.
    fn hides_port(&self, flow: &TrackedFlow) -> bool {
        let sender = flow.request.from.ip();
        let takes_client_back = self.is_in_network(sender) && self.moved_clients.contains(&flow.reply);
        let Some(forwarding) = self.find_forwarding(Transport::Udp, flow.reply.to) else {
            return takes_client_back;
        };

        match (self.holders.get(&sender), self.holders.get(&forwarding.to)) {
            _ if sender == forwarding.to || self.is_serving_sibling(sender, forwarding) => false,
            (Some(AddressHolder::LocalEndpoint { service: Some(own) }), Some(AddressHolder::Vip { service }))
                if own == service =>
            {
                false
            }
            // The sender is a task that has gone.
            (None, _) if self.is_in_network(sender) => true,
            // Resolvers choose their source ports at random, and may hit a range.
            _ => forwarding.target.is_some() || takes_client_back,
        }
    }

    /// A service on several networks has a VIP on each, and its ports may switch between them during an update.
    /// That is no reason to move a flow away from the main VIP.
    fn is_same_destination(&self, tracked: IpAddr, wanted: IpAddr) -> bool {
        let (tracked, wanted) = strip_translator(tracked, wanted);
        tracked == wanted
            || (self.main_vips.contains(&tracked) && self.holders.get(&tracked) == self.holders.get(&wanted))
    }

    /// A port in host mode leads new flows to one local task. The others of its service and network keep theirs.
    fn is_serving_sibling(&self, tracked: IpAddr, forwarding: &Forwarding) -> bool {
        let (tracked, wanted) = strip_translator(tracked, forwarding.to);
        self.serving.contains(&(tracked, forwarding.target))
            && self.holders.get(&tracked) == self.holders.get(&wanted)
            && self
                .subnets
                .iter()
                .any(|subnet| subnet.contains(&tracked) && subnet.contains(&wanted))
    }

    fn find_forwarding(&self, transport: Transport, at: SocketAddr) -> Option<&Forwarding> {
        let forwarding = self
            .ports
            .find(transport, at)
            .or_else(|| self.filtered.as_ref()?.find(transport, at));
        forwarding.filter(|_| self.is_local(at.ip()))
    }

    fn is_local(&self, address: IpAddr) -> bool {
        is_publishable(&address) && (address.is_loopback() || self.local.iter().any(|net| net.contains(&address)))
    }

    fn is_in_network(&self, address: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&address))
    }
}

/// Returns the IPv4 addresses for which two destinations stand, if both lie behind the translator.
fn strip_translator(tracked: IpAddr, wanted: IpAddr) -> (IpAddr, IpAddr) {
    match (nat64::extract(tracked), nat64::extract(wanted)) {
        (Some(tracked), Some(wanted)) => (tracked.into(), wanted.into()),
        _ => (tracked, wanted),
    }
}

#[cfg(test)]
mod tests {
    use super::{StaleReason::*, Transport::*, *};
    use crate::rules::Allow;

    fn address_of(name: &str) -> IpAddr {
        IpAddr::from(match name {
            "node" => [198, 18, 0, 1],
            "peer" => [198, 18, 0, 9],
            "vip" => [10, 0, 0, 1],
            "second-vip" => [10, 0, 1, 1],
            "third-vip" => [10, 0, 2, 1],
            "task" => [10, 0, 0, 17],
            "released" => [10, 0, 0, 18],
            "unknown" => [10, 0, 0, 19],
            "sibling" => [10, 0, 0, 20],
            "draining" => [10, 0, 0, 21],
            "docker" => [172, 17, 0, 2],
            _ => panic!("no address for {name}"),
        })
    }

    fn parse_ends(text: &str) -> Ends {
        let [from, to] = <[&str; 2]>::from(text.split_once(' ').unwrap()).map(|end| {
            let (name, port) = end.split_once(':').unwrap();
            SocketAddr::new(address_of(name), port.parse().unwrap())
        });
        Ends { from, to }
    }

    /// Port 53 leads to port 54 of `task`, and the range from 1000 to 2000 to `vip`.
    fn translations() -> HostTranslations {
        let ports = [Tcp, Udp].map(|transport| Published {
            transport,
            port: 53,
            on: None,
            v4: Some([10, 0, 0, 17].into()),
            v6: None,
            target: 54,
            allow: Allow::All,
            masquerade: false,
        });
        let range = PublishedRange {
            transport: Udp,
            first: 1000,
            last: 2000,
            on: None,
            to: address_of("vip"),
            allow: Allow::All,
            networks: BTreeSet::new(),
            masquerade: false,
        };
        HostTranslations {
            filtered: None,
            ports: ForwardedPorts::new(&ports.into(), &[range].into()),
            local: vec![address_of("node").into()],
            subnets: vec!["10.0.0.0/16".parse().unwrap()],
            holders: BTreeMap::from([
                (address_of("vip"), AddressHolder::Vip { service: 1 }),
                (address_of("second-vip"), AddressHolder::Vip { service: 1 }),
                (address_of("third-vip"), AddressHolder::Vip { service: 1 }),
                (address_of("task"), AddressHolder::LocalEndpoint { service: Some(1) }),
                (address_of("sibling"), AddressHolder::LocalEndpoint { service: Some(1) }),
                (
                    address_of("draining"),
                    AddressHolder::LocalEndpoint { service: Some(1) },
                ),
            ]),
            moved_clients: [parse_ends("peer:7 node:60")].into(),
            serving: [(address_of("sibling"), Some(54))].into(),
            main_vips: [address_of("second-vip")].into(),
            released: [address_of("released")].into(),
        }
    }

    #[test]
    fn only_entries_that_contradict_the_rules_are_stale() {
        for (transport, is_answered, request, reply, wanted) in [
            (Udp, true, "peer:7 node:53", "task:54 peer:7", None),
            (Udp, true, "peer:7 node:53", "task:55 peer:7", Some(PortChanged)),
            (Udp, true, "peer:7 node:53", "unknown:54 peer:7", Some(PortChanged)),
            (Udp, true, "peer:7 node:53", "docker:54 peer:7", Some(PortChanged)),
            (Udp, false, "peer:7 node:53", "node:53 peer:7", Some(PortChanged)),
            (Udp, true, "peer:7 node:60", "task:54 peer:7", Some(PortUnpublished)),
            (Udp, true, "peer:7 node:2000", "second-vip:2000 peer:7", None),
            (Udp, true, "peer:7 node:2000", "task:2000 peer:7", Some(PortChanged)),
            (
                Udp,
                true,
                "peer:7 node:2000",
                "third-vip:2000 peer:7",
                Some(PortChanged),
            ),
            (Udp, true, "peer:7 node:53", "sibling:54 peer:7", None),
            (Udp, true, "peer:7 node:53", "draining:54 peer:7", Some(PortChanged)),
            // Connections.
            (Tcp, true, "peer:7 node:53", "node:53 peer:7", None),
            (Tcp, true, "peer:7 node:60", "task:54 peer:7", None),
            (Tcp, false, "peer:7 node:53", "node:53 peer:7", Some(PortChanged)),
            (Tcp, true, "peer:7 node:53", "released:54 peer:7", Some(AddressReleased)),
            // Outgoing flows.
            (Udp, true, "released:7 peer:7", "peer:7 node:7", Some(AddressReleased)),
            (Udp, true, "task:53 peer:53", "peer:53 node:53", None),
            (Udp, true, "node:53 peer:53", "peer:53 node:53", Some(HidesPort)),
            (Udp, true, "task:1000 peer:7", "peer:7 node:1000", None),
            (Udp, true, "unknown:1000 peer:7", "peer:7 node:1000", Some(HidesPort)),
            (Udp, true, "task:60 peer:7", "peer:7 node:60", Some(HidesPort)),
            (Udp, true, "task:60 peer:8", "peer:8 node:60", None),
            // Other programs' flows.
            (Udp, true, "node:1000 peer:53", "peer:53 node:1000", None),
            (Udp, true, "peer:7 node:60", "docker:60 peer:7", None),
            (Udp, true, "docker:7 peer:53", "peer:53 node:7", None),
            (Tcp, true, "released:7 node:22", "node:22 released:7", None),
        ] {
            let flow = TrackedFlow {
                transport,
                request: parse_ends(request),
                reply: parse_ends(reply),
                is_answered,
            };
            assert_eq!(translations().judge(&flow), wanted, "{transport} {request}, {reply}");
        }
    }
}
