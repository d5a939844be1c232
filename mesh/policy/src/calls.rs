//! Judges *calls*: the connections of tasks to published ports, at the addresses of nodes.
//!
//! A call reaches the server from a node's address, so the server's guard cannot tell the task. The caller's guard
//! therefore denies a call if the task could reach the port's target on none of the networks that it shares with the
//! server. A task that shares none is a client from outside.
//!
//! The *sides* of a task are its [`Party`]s, one for each of its networks.
//!
//! The caller's guard runs before any translation, so neither data path takes part. It drops a packet to a node whose
//! port it cannot read, such as a tiny first fragment.
//!
//! The nodes apply a change in no order. So a new port opens only when all have its verdicts: see `model::new_ports`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use model::{
    Intent, Name, PortRange, PublishAddress,
    intent::Service,
    spec::{Mode, PolicyMode},
};

use crate::{modes, party::Party, rule::Port, rule_set::RuleSet, verdict::Verdict};

/// A published port or range that tasks can call, or a part of such a range.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Publication<'a> {
    pub name: &'a Name,
    pub service: &'a Service,
    pub ports: PortRange,
    /// The port of the tasks to which the first of `ports` leads.
    pub target: Port,
}

impl Publication<'_> {
    /// The part from `first` to `last`, which must be among its ports.
    fn part(self, first: u16, last: u16) -> Self {
        let number = self.target.number + (first - self.ports.first);
        Publication {
            ports: PortRange {
                first,
                last,
                ..self.ports
            },
            target: Port { number, ..self.target },
            ..self
        }
    }

    /// Cuts it after each of `ends` that is among its ports.
    pub(crate) fn split_after(self, ends: &BTreeSet<u16>) -> Vec<Self> {
        let mut parts = Vec::new();
        let mut start = self.ports.first;
        for &end in ends.range(start..self.ports.last) {
            parts.push(self.part(start, end));
            start = end + 1;
        }
        parts.push(self.part(start, self.ports.last));
        parts
    }

    /// The part that is published as `port`.
    pub(crate) fn published_as(self, port: Port) -> Option<Self> {
        let is_covered = self.target.protocol == port.protocol && self.ports.numbers().contains(&port.number);
        is_covered.then(|| self.part(port.number, port.number))
    }
}

/// The ports and ranges of a service, except those on the hosts' loopback.
pub(crate) fn publications_of<'a>(name: &'a Name, service: &'a Service) -> impl Iterator<Item = Publication<'a>> {
    let single = service
        .ports
        .values()
        .map(|port| (PortRange::of(&port.spec), port.spec.target));
    let ranges = service.spec.port_ranges.iter().map(|range| (*range, range.first));
    single
        .chain(ranges)
        .filter(|(ports, _)| !matches!(ports.on, PublishAddress::Address(bound) if bound.is_loopback()))
        .map(move |(ports, target)| Publication {
            name,
            service,
            ports,
            target: Port::new(ports.proto, target),
        })
}

/// The ports and ranges of all services that have an inward mode on some network.
pub(crate) fn guarded_publications(intent: &Intent) -> impl Iterator<Item = Publication<'_>> {
    let all = intent
        .services
        .iter()
        .flat_map(|(name, service)| publications_of(name, service));
    all.filter(|publication| inward_modes(intent, *publication).next().is_some())
}

/// The ports and ranges of `service` whose calls a node may deny, except those that `old` had with the same targets.
pub fn newly_enforced_ports(intent: &Intent, name: &Name, service: &Service, old: Option<&Service>) -> Vec<PortRange> {
    let target_offset = |publication: &Publication<'_>| publication.target.number.wrapping_sub(publication.ports.first);
    let before = Vec::from_iter(old.into_iter().flat_map(|old| publications_of(name, old)));

    let mut ports = Vec::new();
    for publication in publications_of(name, service) {
        if inward_modes(intent, publication).any(|(_, mode)| mode == PolicyMode::Enforce) {
            let with_targets = before
                .iter()
                .filter(|old| target_offset(old) == target_offset(&publication));
            ports.extend(
                publication
                    .ports
                    .except(&Vec::from_iter(with_targets.map(|old| old.ports))),
            );
        }
    }
    ports
}

/// The server's networks on which its inward mode is not `off`, with that mode.
fn inward_modes<'a>(intent: &'a Intent, server: Publication<'a>) -> impl Iterator<Item = (&'a Name, PolicyMode)> {
    let has_endpoints = !server.service.spec.run().host_network;
    let networks = server.service.networks();
    networks
        .map(move |network| {
            (
                network,
                modes::of_endpoint(intent, Some(server.name), network, &[]).inward,
            )
        })
        .filter(move |(_, mode)| has_endpoints && *mode != PolicyMode::Off)
}

/// The networks whose tasks have their calls judged, each with the strictest mode that may apply.
pub fn judged_networks(intent: &Intent) -> BTreeMap<&Name, PolicyMode> {
    let mut networks = BTreeMap::new();
    for (network, mode) in guarded_publications(intent).flat_map(|server| inward_modes(intent, server)) {
        let strictest = networks.entry(network).or_insert(mode);
        *strictest = mode.max(*strictest);
    }
    networks
}

/// The sides of any task of a service.
pub(crate) fn sides_of(name: &Name, service: &Service) -> Vec<Party> {
    if service.spec.run().host_network {
        return Vec::new();
    }
    service
        .networks()
        .map(|network| Party::of_service(name, network))
        .collect()
}

impl<'a> RuleSet<'a> {
    /// Judges a task's call of `port` at `address`. Returns `None` if no published port with a mode answers there,
    /// or if the task is a client from outside.
    pub fn judge_call_at(&self, sides: &[Party], address: IpAddr, port: Port) -> Option<Verdict> {
        let publications = self.publications_at(Some(address), port).into_iter();
        publications
            .filter_map(|publication| self.judge_call(sides, publication))
            .min_by_key(Verdict::passes)
    }

    /// The guarded publications of `port` that may answer at `address`. `None` stands for any address of a node.
    pub(crate) fn publications_at(&self, address: Option<IpAddr>, port: Port) -> Vec<Publication<'a>> {
        let mut found = Vec::from_iter(guarded_publications(self.intent).filter_map(|all| all.published_as(port)));
        if let Some(address) = address {
            let nodes = self.port_hosts.nodes_at(address.into());
            found.retain(|found| self.port_hosts.answers(found.name, &found.ports, Some(address), &nodes));
        }
        found
    }

    /// Returns the mildest verdict that the server gives to one of `sides` for the publication's first port.
    ///
    /// Returns `None` if the call is not judged: they share no network, or one on which the server has no mode.
    pub(crate) fn judge_call(&self, sides: &[Party], server: Publication<'_>) -> Option<Verdict> {
        let spec = &server.service.spec;
        let is_own = sides.iter().all(|side| side.service.as_ref() == Some(server.name));
        if is_own && spec.mode == Mode::Replicated && spec.replicas == 1 {
            // A task needs no rule to reach itself.
            return None;
        }

        let verdicts = sides.iter().filter_map(|side| self.judge_at_target(side, server));
        verdicts
            .min_by_key(|verdict| (verdict.permit.is_none(), verdict.inward))
            .filter(|verdict| verdict.inward != PolicyMode::Off)
    }

    /// The verdict of the server's guard for `side`, if the server is on its network.
    pub(crate) fn judge_at_target(&self, side: &Party, server: Publication<'_>) -> Option<Verdict> {
        let network = side.network.as_ref()?;
        if server.service.networks().all(|own| own != network) {
            return None;
        }

        let verdict = self.judge(side, &self.any_task_of(server.name, network), server.target);
        Some(Verdict {
            outward: PolicyMode::Off,
            ..verdict
        })
    }

    /// The server of a call. Its task is not chosen yet, so a rule for a range must cover the VIP, as for a port there.
    fn any_task_of(&self, name: &Name, network: &Name) -> Party {
        let vip = self
            .intent
            .services
            .get(name)
            .and_then(|service| service.vips.get(network));
        Party {
            addresses: Vec::from_iter(vip.map(|vip| IpAddr::V4(vip.v4))),
            ..Party::of_service(name, network)
        }
    }

    /// Cuts a range wherever a rule for its service begins or ends, so that all ports of a part share their verdicts.
    pub(crate) fn split_by_rules<'p>(&self, server: Publication<'p>) -> Vec<Publication<'p>> {
        let PortRange { first, last, .. } = server.ports;
        if first == last {
            return vec![server];
        }

        // A range has the same numbers at the tasks.
        let mut ends = BTreeSet::new();
        for network in server.service.networks() {
            for end in self.matching_ends(&self.any_task_of(server.name, network)) {
                for ports in self.rules_to(&end).filter_map(|rule| rule.ports) {
                    ends.extend([ports.first.saturating_sub(1), ports.last]);
                }
            }
        }

        server.split_after(&ends)
    }
}
