//! Builds one IPVS service: its scheduler, and its destinations with their weights.

use std::{collections::BTreeMap, net::IpAddr};

use model::Proto;

use super::super::{
    scheduler::{Scheduler, choose_scheduler},
    table::{Dest, DestKey, Family, Forward, IpvsService},
};
use crate::desired::{Backend, BackendId, BackendState, MeshPort, MeshService};

/// Multiplies the weights of the most preferred backends under the Maglev scheduler `mh`.
///
/// Far backends get weight 0, but `mh` keeps them in its table by their last weight. It retries when it hits one, and
/// refuses the flow after 4,093 misses. Without this factor, 1,000 far backends would cost one flow in 60.
const NEAR_FACTOR: u32 = 32;

pub(super) type UsableBackends<'w> = Vec<(&'w BackendId, &'w Backend)>;

/// A usable backend with its address in one family.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'w> {
    pub(super) id: &'w BackendId,
    pub(super) address: IpAddr,
    pub(super) backend: &'w Backend,
}

pub(super) fn candidates_in<'w>(backends: &UsableBackends<'w>, family: Family) -> impl Iterator<Item = Candidate<'w>> {
    backends.iter().filter_map(move |&(id, backend)| {
        let address = backend.address(family)?;
        Some(Candidate { id, address, backend })
    })
}

/// Builds the IPVS service for a published port. Without a port, it serves all ports of the VIP unchanged.
pub(super) fn build_service(
    service: &MeshService,
    candidates: &[Candidate<'_>],
    family: Family,
    port: Option<&MeshPort>,
    proto: Proto,
) -> IpvsService {
    let (scheduler, mut flags) = choose_scheduler(service.traffic.lb, service.distances.has_preference());
    let ready = candidates
        .iter()
        .filter(|candidate| base_weight(service, candidate, port) > 0);
    let nearest = service
        .distances
        .to_nearest(ready.clone().map(|candidate| candidate.id.node));
    // A far backend replaces no suspect. Its new UDP flows would have to move back when the suspicion ends.
    let avoids_suspects = ready
        .filter(|candidate| service.distances.to(candidate.id.node) == nearest)
        .any(|candidate| !candidate.backend.is_suspected);

    let mut dests: BTreeMap<DestKey, Dest> = BTreeMap::new();
    for candidate in candidates {
        let distance = service.distances.to(candidate.id.node);
        let is_far = distance > nearest;
        // A UDP flow never closes. Only the removal of its destination moves it to a nearer backend.
        if is_far && proto == Proto::Udp && candidate.backend.state == BackendState::Active {
            continue;
        }

        let mut weight = if is_far || (avoids_suspects && candidate.backend.is_suspected) {
            0
        } else {
            base_weight(service, candidate, port)
        };
        if distance == 0 && scheduler == Scheduler::Mh {
            weight *= NEAR_FACTOR;
        }

        let key = DestKey {
            address: candidate.address,
            port: port.map_or(0, |port| service.target(candidate.id, port)),
        };
        let dest = dests.entry(key).or_insert(Dest {
            weight,
            forward: Forward::Masquerade,
        });
        // If several backends share an address and port, the highest weight wins.
        dest.weight = dest.weight.max(weight);
    }

    // A sticky service hashes only the client's address.
    let sticky = service.traffic.sticky;
    flags.port &= sticky.is_none();
    let mut built = IpvsService {
        scheduler,
        flags,
        timeout: sticky.map_or(0, |sticky| sticky.timeout_s),
        dests,
    };

    // The sandbox's own ICMPv6 error would not reach the client, whereas that of IPVS does.
    let needs_icmpv6 = family == Family::V6 && proto == Proto::Udp;
    if service.may_reset && !needs_icmpv6 {
        built.refuse_without_backend(family);
    }
    built
}

/// A backend's weight regardless of its distance, or 0 if it takes no new flows.
fn base_weight(service: &MeshService, candidate: &Candidate<'_>, port: Option<&MeshPort>) -> u32 {
    let Candidate { id, backend, .. } = candidate;
    let takes_new_flows = match port {
        Some(port) => service.takes_new_flows_in(Family::of(candidate.address), id, backend, port),
        None => backend.state == BackendState::Active,
    };
    if takes_new_flows {
        u32::from(backend.weight) * u32::from(backend.endpoint_weight)
    } else {
        0
    }
}
