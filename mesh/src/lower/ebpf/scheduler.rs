//! Translates a service's balancing algorithm (`--lb`) for the eBPF programs.
//!
//! The programs pick a backend from the service's *row*, its part of the lookup table. The algorithm determines the
//! backends' weights, the contents of the row, and the flags that say how to pick.

use ebpf_abi::options::{SVC_BY_ADDRESS, SVC_IN_TURN, SVC_LEAST_LOADED};
use model::spec::{Lb, Traffic};

use super::round_robin;
use crate::desired::{Backend, BackendState};

/// A backend's share of new flows; 0 if it takes none.
pub(super) fn effective_weight(lb: Lb, backend: &Backend) -> u32 {
    let weight = u32::from(backend.weight) * u32::from(backend.endpoint_weight);
    match (backend.state, lb) {
        (BackendState::Draining | BackendState::Starting, _) => 0,
        // These algorithms are unweighted.
        (BackendState::Active, Lb::Rr | Lb::Lc) => weight.min(1),
        (BackendState::Active, _) => weight,
    }
}

/// The flags that tell the programs how to pick from the row. Without any, they hash the flow.
pub(super) fn selection_flags(traffic: &Traffic) -> u16 {
    match traffic.lb {
        // Hashing only the client's address makes all nodes choose the same backend for a sticky client.
        Lb::Maglev if traffic.sticky.is_some() => SVC_BY_ADDRESS,
        Lb::Maglev => 0,
        Lb::Sh => SVC_BY_ADDRESS,
        Lb::Rr | Lb::Wrr => SVC_IN_TURN,
        Lb::Lc | Lb::Wlc => SVC_LEAST_LOADED,
    }
}

/// The row as positions in `weights`. Returns `None` for a scheduler that hashes, which needs a Maglev row.
pub(super) fn listed_row(lb: Lb, weights: impl Iterator<Item = u32>) -> Option<Vec<u32>> {
    match lb {
        Lb::Maglev | Lb::Sh => None,
        Lb::Lc | Lb::Wlc => Some((0..weights.count() as u32).collect()),
        Lb::Rr | Lb::Wrr => Some(round_robin::build_round(&Vec::from_iter(weights))),
    }
}
