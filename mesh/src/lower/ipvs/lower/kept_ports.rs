//! Lowers the published ports that a VIP does not translate, because a backend listens on that number.
//!
//! The host leads a published port to the same port of the VIP, so that destination has two kinds of clients. Those of
//! the published port still get its mark, and reach its target. Those in the network get a second mark, whose IPVS
//! service leaves the port as it is.

use super::{
    super::table::{Family, mark_of},
    Lowering, VIP_MARKS, VipMarks,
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
        let Some((keeper, mark)) = keepers.first().zip(mark_of(port.mark ^ SECOND_MARK)) else {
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
