//! Publishes single ports on this node's addresses, and chooses the VIP or the local task to which they lead.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ebpf_abi::nat64;
use model::{Vni, intent::Vip, spec::SourceIp};

use super::{
    super::table::{Family, Mark},
    Lowering, PublishedKey, PublishedTarget,
    service::{Candidate, UsableBackends, build_service, candidates_in},
};
use crate::{
    desired::{self, BackendState, DesiredMesh, MeshPort, MeshProblem, MeshService, vip_addresses},
    rules::Allow,
};

impl Lowering {
    /// Publishes a port on the addresses of this node.
    pub(super) fn publish_port(
        &mut self,
        wanted: &DesiredMesh,
        index: u32,
        service: &MeshService,
        port: &MeshPort,
        by_family: &[PortTargets<'_>; 2],
    ) {
        let Some(mark) = self.port_mark(index, port) else {
            return;
        };
        let key = PublishedKey {
            proto: port.proto,
            port: port.published,
            on: port
                .on
                .as_ref()
                .map(|on| on.iter().copied().filter(desired::is_publishable).collect()),
        };

        // Only a port with a destination is claimed: two services may have the same port in host mode, since
        // placement puts their tasks on different nodes.
        let has_destination = by_family.iter().any(|targets| targets.can_serve(port));
        if !has_destination || !self.claim_port(index, &key) {
            return;
        }

        let mut entry = PublishedTarget {
            v4: None,
            v6: None,
            port: if port.host { port.target } else { port.published },
            allow: Allow::of(&service.traffic),
            masquerade: service.traffic.source_ip == SourceIp::Masquerade,
        };
        for targets in by_family {
            let family = targets.family;
            if family == Family::V6 && service.translates_port(port) {
                // IPv4 has had its turn, so its destination is known.
                entry.v6 = entry.v4.map(nat64::embed);
                entry.allow = Allow::of_translated(service);
                continue;
            }

            let (address, marks) = if port.host {
                // Without a local backend, the host keeps the port.
                let Some(best) = targets.best_local(service, port) else {
                    continue;
                };
                entry.port = service.target(best.id, port);

                let mut marks = Vec::new();
                for (&vni, candidates) in &targets.local_by_network {
                    let ipvs_service = build_service(service, candidates, family, Some(port), port.proto);
                    self.add_port_service(vni, mark, family, port, ipvs_service);
                    marks.push((vni, mark));
                }
                (best.address, marks)
            } else {
                let Some(vip) = targets.vip else { continue };
                (vip, self.marks_on_vips(port, targets))
            };

            match address {
                IpAddr::V4(address) => entry.v4 = Some(address),
                IpAddr::V6(address) => entry.v6 = Some(address),
            }
            self.mark_node_addresses(wanted, &key, family, &marks);
        }
        self.published.insert(key, entry);
    }

    /// Marks packets to a published port of this node inside the given networks' sandboxes. Tasks on these networks
    /// then reach a backend on their own network. Other tasks go through the host.
    fn mark_node_addresses(&mut self, wanted: &DesiredMesh, key: &PublishedKey, family: Family, marks: &[(Vni, Mark)]) {
        for ip in addresses_for_tasks(wanted, key.on.as_ref(), family) {
            for (vni, mark) in marks {
                if let Some(sandbox) = self.networks.get_mut(vni) {
                    sandbox.near.insert((ip, key.proto, key.port), *mark);
                }
            }
        }
    }

    /// Claims a port for a service. Returns false if another service holds it on one of the addresses.
    fn claim_port(&mut self, index: u32, key: &PublishedKey) -> bool {
        let holders = self.holders.entry((key.proto, key.port)).or_default();
        let overlaps = |on: &Option<BTreeSet<IpAddr>>| match (on, &key.on) {
            (Some(a), Some(b)) => !a.is_disjoint(b),
            _ => true,
        };
        if let Some((other, _)) = holders.iter().find(|(other, on)| *other != index && overlaps(on)) {
            let what = format!("port {}/{}", key.port, key.proto);
            self.problems.insert(MeshProblem::Taken(index, what, *other));
            return false;
        }
        holders.push((index, key.on.clone()));
        true
    }

    /// The marks that a port has on the [`PortTargets::near_vips`].
    fn marks_on_vips(&self, port: &MeshPort, targets: &PortTargets<'_>) -> Vec<(Vni, Mark)> {
        let marks = targets.near_vips.iter().filter_map(|(vni, vip)| {
            let marks = self.networks.get(vni)?.vips.get(vip)?;
            Some((*vni, *marks.ports.get(&(port.proto, port.published))?))
        });
        marks.collect()
    }
}

/// The addresses of `family` at which a sandbox balances its tasks' calls of a port of this node. `bound` has the
/// addresses on which the port is published, or is `None` for all.
///
/// Calls to the prefix of a `local` route go through the host. The flow program's tables and the sticky services of
/// IPVS take only single addresses.
pub(super) fn addresses_for_tasks(
    wanted: &DesiredMesh,
    bound: Option<&BTreeSet<IpAddr>>,
    family: Family,
) -> impl Iterator<Item = IpAddr> {
    wanted.local.iter().copied().filter(move |ip| {
        let is_published = desired::is_publishable(ip) && bound.is_none_or(|bound| bound.contains(ip));
        // A task has its own loopback, and cannot reach the node's.
        is_published && Family::of(*ip) == family && !ip.is_loopback()
    })
}

/// Where the published ports of a service lead, in one address family.
pub(super) struct PortTargets<'w> {
    pub(super) family: Family,
    /// The destination of ordinary ports.
    pub(super) vip: Option<IpAddr>,
    /// The VIPs whose backends serve the tasks of their network that call this node. Other tasks go through the host.
    pub(super) near_vips: Vec<(Vni, IpAddr)>,
    /// The destinations of ports in host mode: one backend of each local task.
    pub(super) local: Vec<Candidate<'w>>,
    /// All local backends. A task that calls a port in host mode reaches one on its own network.
    pub(super) local_by_network: BTreeMap<Vni, Vec<Candidate<'w>>>,
}

impl<'w> PortTargets<'w> {
    pub(super) fn new(service: &MeshService, backends: &UsableBackends<'w>, family: Family) -> Self {
        let candidates: Vec<_> = candidates_in(backends, family).collect();
        let vip = choose_vip(service, &candidates, family, |_| true);
        let near_vips = find_near_vips(service, &candidates, family);

        let mut local_by_network: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for candidate in candidates.iter().filter(|candidate| candidate.backend.is_local()) {
            local_by_network
                .entry(candidate.backend.vni)
                .or_default()
                .push(*candidate);
        }

        // A task has a backend on each of its networks, all with its slot. Keep the one from which it replies.
        let mut tasks = BTreeSet::new();
        let mut local = candidates;
        local.sort_by_key(|candidate| service.reply_rank(candidate.backend.vni));
        local.retain(|Candidate { id, backend, .. }| {
            backend.is_local() && backend.slot.is_none_or(|slot| tasks.insert((id.node, slot)))
        });
        PortTargets {
            family,
            vip,
            near_vips,
            local,
            local_by_network,
        }
    }

    fn can_serve(&self, port: &MeshPort) -> bool {
        if port.host {
            !self.local.is_empty()
        } else {
            self.vip.is_some()
        }
    }

    /// The backend to which a port in host mode leads: one that takes new flows, if there is one.
    fn best_local(&self, service: &MeshService, port: &MeshPort) -> Option<&Candidate<'w>> {
        self.local.iter().min_by_key(|Candidate { id, backend, .. }| {
            (
                !service.takes_new_flows_in(self.family, id, backend, port),
                backend.state,
            )
        })
    }
}

/// Lists the VIPs of `family`, except on the networks that the service has yet to reach, or has left.
///
/// Without any serving backend all VIPs count, so that a service's first task changes no packet rule.
fn find_near_vips(service: &MeshService, candidates: &[Candidate<'_>], family: Family) -> Vec<(Vni, IpAddr)> {
    let backends = candidates.iter().map(|candidate| candidate.backend);
    let serving = backends.filter(|backend| backend.state != BackendState::Starting);
    let networks = BTreeSet::from_iter(serving.map(|backend| backend.vni));

    let vips = service.vips.iter();
    vips.filter(|(vni, _)| networks.is_empty() || networks.contains(vni))
        .filter_map(|(vni, vip)| Some((*vni, vip_address(vip, family)?)))
        .collect()
}

/// Chooses the VIP of the network with the most active backends, then the most backends, then the one from which
/// tasks reply, then the lowest VNI. Only the networks for which `is_eligible` holds take part.
pub(super) fn choose_vip(
    service: &MeshService,
    candidates: &[Candidate<'_>],
    family: Family,
    is_eligible: impl Fn(Vni) -> bool,
) -> Option<IpAddr> {
    let mut best = None;
    let mut best_score = None;
    for (vni, vip) in service.vips.iter().filter(|(vni, _)| is_eligible(**vni)) {
        let Some(address) = vip_address(vip, family) else {
            continue;
        };
        let on_network = candidates.iter().filter(|candidate| candidate.backend.vni == *vni);
        let total = on_network.clone().count();
        // Without an IPv6 backend the host refuses an IPv6 client, which then falls back to IPv4.
        if family == Family::V6 && total == 0 {
            continue;
        }

        let active = on_network
            .filter(|candidate| candidate.backend.state == BackendState::Active)
            .count();
        let score = Some((active, total, Reverse(service.reply_rank(*vni))));
        if score > best_score {
            best = Some(address);
            best_score = score;
        }
    }
    best
}

fn vip_address(vip: &Vip, family: Family) -> Option<IpAddr> {
    vip_addresses(vip).find(|address| Family::of(*address) == family)
}
