//! Lowers the published ports that a VIP does not translate, because a backend listens on that number.
//!
//! The host leads a published port to the same port of the VIP, so that destination has two kinds of clients. Those of
//! the published port still get its mark, and reach its target. Those in the network get a second mark, whose IPVS
//! service leaves the port as it is.

use model::Proto;

use super::{
    super::{
        is_refusing_address,
        table::{Dest, DestKey, Family, IpvsService, IpvsTable, MARK_BASE, Mark, ServiceKey, mark_of},
    },
    Lowering, Sandbox, VIP_MARKS, VipMarks,
    service::{Candidate, build_service},
};
use crate::desired::{MeshPort, MeshService};

/// The bit in which the indices of a port's two marks differ. The log hands out indices in turn, so two ports could
/// share a mark only if four million others were published between them.
const SECOND_MARK: u32 = VIP_MARKS / 2;

impl Lowering {
    /// Adds the second IPVS service of `port` if one of a VIP's `candidates` keeps it, and its mark if one serves it.
    pub(super) fn add_kept_port(
        &mut self,
        service: &MeshService,
        candidates: &[Candidate<'_>],
        family: Family,
        port: &MeshPort,
        marks: &mut VipMarks,
    ) {
        if service.kept_ports.is_empty() {
            return;
        }
        let mut keepers = candidates.to_vec();
        keepers.retain(|candidate| service.keeps_port(candidate.id, port));
        let Some((keeper, mark)) = keepers.first().zip(mark_of(port.mark).map(second_mark)) else {
            return;
        };

        // The IPVS service stays while its last backend drains, because removing it would end the connections.
        let ipvs_service = build_service(service, &keepers, family, None, port.proto);
        self.add_service(keeper.backend.vni, mark, family, ipvs_service);

        let serves = |keeper: &Candidate<'_>| service.serves_kept_port(keeper.id, keeper.backend, port);
        if keepers.iter().any(serves) {
            marks.kept.insert((port.proto, port.published), mark);
            marks.proxy_subnets.clone_from(&service.proxy.client_subnets);
        }
    }
}

impl Sandbox {
    /// Retains at weight 0 the backends that kept a port in `observed`, and have closed its listener since. Removing
    /// them would end the connections that they have accepted there.
    ///
    /// Such a destination is removed when its task ends, and its IPVS service when the port is unpublished.
    pub(super) fn retain_former_keepers(&mut self, observed: &IpvsTable) {
        for (vip, marks) in &self.vips {
            let family = Family::of(*vip);
            // A UDP flow has no socket of its own that could outlast the listener.
            for (_, mark) in marks.ports.iter().filter(|((proto, _), _)| *proto != Proto::Udp) {
                let kept_key = ServiceKey::by_mark(second_mark(*mark), family);
                let Some(installed) = observed.services.get(&kept_key) else {
                    continue;
                };
                let Some(of_target) = self.table.services.get(&ServiceKey::by_mark(*mark, family)) else {
                    continue;
                };

                let backends = of_target.dests.keys().filter(|dest| !is_refusing_address(dest.address));
                let backends = Vec::from_iter(backends.map(|dest| DestKey { port: 0, ..*dest }));

                // The service stays even without a destination here, since a narrowed change lacks some backends.
                let wanted = self.table.services.entry(kept_key).or_insert_with(|| IpvsService {
                    dests: Default::default(),
                    ..*installed
                });
                for backend in backends {
                    if let Some(dest) = installed.dests.get(&backend) {
                        wanted.dests.entry(backend).or_insert(Dest { weight: 0, ..*dest });
                    }
                }
            }
        }
    }
}

fn second_mark(mark_of_port: Mark) -> Mark {
    MARK_BASE + ((mark_of_port - MARK_BASE) ^ SECOND_MARK)
}
