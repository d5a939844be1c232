//! What each value of `--lb` needs in the maps: weights, flags and a row.

use ebpf_abi::options::{SVC_BY_ADDRESS, SVC_IN_TURN, SVC_LEAST_LOADED};
use model::spec::{Lb, Traffic};

use super::round_robin;
use crate::desired::{Backend, BackendState};

/// A backend's share of new flows; 0 if it takes none.
pub(super) fn weight(lb: Lb, b: &Backend) -> u32 {
    let weight = u32::from(b.weight) * u32::from(b.endpoint_weight);
    match (b.state, lb) {
        (BackendState::Draining, _) => 0,
        (BackendState::Active, Lb::Rr | Lb::Lc) => weight.min(1),
        (BackendState::Active, _) => weight,
    }
}

pub(super) fn flags(traffic: &Traffic) -> u16 {
    match traffic.lb {
        // All nodes then choose the same backend for a sticky client.
        Lb::Maglev if traffic.sticky.is_some() => SVC_BY_ADDRESS,
        Lb::Maglev => 0,
        Lb::Sh => SVC_BY_ADDRESS,
        Lb::Rr | Lb::Wrr => SVC_IN_TURN,
        Lb::Lc | Lb::Wlc => SVC_LEAST_LOADED,
    }
}

/// The row as positions in `weights`. Returns `None` for a scheduler that hashes, which needs a Maglev row.
pub(super) fn row(lb: Lb, weights: impl Iterator<Item = u32>) -> Option<Vec<u32>> {
    match lb {
        Lb::Maglev | Lb::Sh => None,
        Lb::Lc | Lb::Wlc => Some((0..weights.count() as u32).collect()),
        Lb::Rr | Lb::Wrr => Some(round_robin::round(&Vec::from_iter(weights))),
    }
}
