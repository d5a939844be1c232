//! Balances a range in the sandbox for the tasks on the service's networks that call their own node.
//!
//! On a way through the host, such a task would get the node's address, and policy could no longer tell who it is.

use model::{Proto, Vni};

use super::{
    super::table::{Family, Mark, ServiceKey},
    Lowering, PortTargets,
    ports::addresses_for_tasks,
    service::build_service,
    vip_mark,
};
use crate::{
    desired::{DesiredMesh, MeshProblem, MeshRange, MeshService},
    rules::NodeRange,
};

impl Lowering {
    /// Marks the packets to each range at the node's addresses, in the sandboxes of the service's networks.
    pub(super) fn mark_near_ranges(
        &mut self,
        wanted: &DesiredMesh,
        index: u32,
        service: &MeshService,
        by_family: &[PortTargets<'_>; 2],
    ) {
        for range in &service.ranges {
            for targets in by_family {
                let marks = if range.host {
                    self.add_local_backend_services(index, service, range.proto, targets)
                } else if targets.vip.is_some() {
                    self.marks_of_unpublished_ports(range.proto, targets)
                } else {
                    continue;
                };

                let at_node = native_ranges_at_node(wanted, service, range, targets.family);
                for (vni, mark) in marks {
                    let sandbox = self.networks.entry(vni).or_default();
                    sandbox.near_ranges.extend(at_node.iter().map(|range| (*range, mark)));
                }
            }
        }
    }

    /// The marks that the [`PortTargets::near_vips`] have for their unpublished ports.
    fn marks_of_unpublished_ports(&self, proto: Proto, targets: &PortTargets<'_>) -> Vec<(Vni, Mark)> {
        let marks = targets.near_vips.iter().filter_map(|(vni, vip)| {
            let marks = self.networks.get(vni)?.vips.get(vip)?;
            let for_udp = marks.other_udp.filter(|_| proto == Proto::Udp);
            Some((*vni, for_udp.or(marks.other)?))
        });
        marks.collect()
    }

    /// Adds an IPVS service for each local backend, which leaves the port as it is. Returns one mark for each network,
    /// if possible that of an active backend. A draining one keeps its IPVS service, and with it its connections.
    fn add_local_backend_services(
        &mut self,
        index: u32,
        service: &MeshService,
        proto: Proto,
        targets: &PortTargets<'_>,
    ) -> Vec<(Vni, Mark)> {
        let mut chosen = Vec::new();
        for (&vni, candidates) in &targets.local_by_network {
            let mut marks = Vec::new();
            for candidate in candidates {
                let Some(&mark_index) = service.backend_marks.get(candidate.id) else {
                    continue;
                };
                let Some(mark) = vip_mark(mark_index) else {
                    let what = format!("backend {}", candidate.id);
                    self.problems.insert(MeshProblem::NoMark(index, what, mark_index));
                    continue;
                };

                // The protocols share this IPVS service, so a sweep must move the UDP flows of a draining backend.
                let ipvs_service = build_service(service, &[*candidate], targets.family, None, Proto::Tcp);
                self.add_service(vni, mark, targets.family, ipvs_service);
                if proto == Proto::Udp {
                    let sandbox = self.networks.entry(vni).or_default();
                    sandbox
                        .backend_services
                        .insert(ServiceKey::by_mark(mark, targets.family));
                }
                marks.push((candidate.backend.state, mark));
            }

            let best = marks.into_iter().min_by_key(|(state, _)| *state);
            chosen.extend(best.map(|(_, mark)| (vni, mark)));
        }
        chosen
    }
}

/// The parts of `range` that NAT64 does not translate, at each address of `family` under which a task reaches them.
fn native_ranges_at_node(
    wanted: &DesiredMesh,
    service: &MeshService,
    range: &MeshRange,
    family: Family,
) -> Vec<NodeRange> {
    let mut ranges = Vec::new();
    for part in service.native_parts(range, family) {
        let addresses = addresses_for_tasks(wanted, range.on.as_ref(), family);
        ranges.extend(addresses.map(|address| NodeRange::new(address, &part)));
    }
    ranges
}
