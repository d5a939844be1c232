//! Compares one observation with its prediction.

use std::collections::BTreeSet;

use super::mismatch::Symptom;
use crate::protocol::Ending;
use crate::rig::{Heard, Observation};
use crate::spec::{Arrival, Outcome, Place};

/// Returns `None` if the observation is as expected.
pub(super) fn judge(expected: &Outcome, observed: &Observation) -> Option<Symptom> {
    let heard = &observed.heard;
    if let Some(symptom) = heard.iter().find_map(|heard| judge_arrival(expected.arrivals(), heard)) {
        return Some(symptom);
    }

    let servers = BTreeSet::<Place>::from_iter(heard.iter().map(|heard| heard.server));
    let addresses = match &observed.ending {
        Some(Ending::Resolved(addresses)) => Some(BTreeSet::from_iter(addresses.iter().copied())),
        _ => None,
    };
    match expected {
        Outcome::Resolved(expected) => (addresses.as_ref() != Some(expected)).then_some(Symptom::WrongAddresses),
        Outcome::Blocked => addresses
            .is_some_and(|found| !found.is_empty())
            .then_some(Symptom::WrongAddresses),
        Outcome::Unanswered(_) => (observed.ending == Some(Ending::Answered)).then_some(Symptom::Leak),
        Outcome::Copied(_) if servers.len() < heard.len() => Some(Symptom::HeardTwice),
        Outcome::Copied(copies) => (servers.len() < copies.len()).then_some(Symptom::NotHeard),
        Outcome::AnsweredOrBlocked(_) if heard.is_empty() => None,
        Outcome::Answered(_) | Outcome::AnsweredOrBlocked(_) => match heard.len() {
            0 => Some(Symptom::NotHeard),
            1 => (observed.ending != Some(Ending::Answered)).then_some(Symptom::HeardWithoutReply),
            _ => Some(Symptom::HeardTwice),
        },
    }
}

fn judge_arrival(allowed: &[Arrival], heard: &Heard) -> Option<Symptom> {
    let Some(arrival) = allowed.iter().find(|arrival| arrival.server == heard.server) else {
        return Some(Symptom::Leak);
    };
    if arrival.port != heard.port {
        return Some(Symptom::WrongPort);
    }

    let is_expected_source = arrival.sources.iter().any(|range| range.contains(&heard.source));
    (!is_expected_source).then_some(Symptom::WrongSource)
}
