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
        Outcome::NoSuchName => (observed.ending != Some(Ending::NoSuchName)).then_some(Symptom::WrongAddresses),
        Outcome::Blocked if observed.ending == Some(Ending::Answered) => Some(Symptom::Leak),
        Outcome::Blocked => addresses
            .is_some_and(|found| !found.is_empty())
            .then_some(Symptom::WrongAddresses),
        Outcome::Open(_) => None,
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rig::AgentId;

    #[test]
    fn each_difference_has_its_symptom() {
        let arrivals = vec![Arrival {
            server: Place::Internet,
            port: 80,
            sources: vec!["192.0.2.0/24".parse().unwrap()],
        }];
        let right = Heard {
            agent: AgentId::default(),
            server: Place::Internet,
            port: 80,
            source: "192.0.2.1".parse().unwrap(),
        };
        let wrong_server = Heard {
            server: Place::Neighbour,
            ..right
        };
        let wrong_port = Heard { port: 81, ..right };
        let wrong_source = Heard {
            source: "198.51.100.1".parse().unwrap(),
            ..right
        };

        let answered = Outcome::Answered(arrivals.clone());
        let copied = Outcome::Copied(arrivals.clone());
        let no_address = Outcome::Resolved(BTreeSet::new());
        let reply = Some(Ending::Answered);
        let address = Some(Ending::Resolved(vec![right.source]));
        for (expected, heard, ending, symptom) in [
            (&answered, vec![right], &reply, None),
            (&answered, vec![], &None, Some(Symptom::NotHeard)),
            (&answered, vec![right], &None, Some(Symptom::HeardWithoutReply)),
            (&answered, vec![right, right], &reply, Some(Symptom::HeardTwice)),
            (&answered, vec![wrong_server], &reply, Some(Symptom::Leak)),
            (&answered, vec![wrong_port], &reply, Some(Symptom::WrongPort)),
            (&answered, vec![wrong_source], &reply, Some(Symptom::WrongSource)),
            (&Outcome::Blocked, vec![], &None, None),
            (&Outcome::Blocked, vec![right], &None, Some(Symptom::Leak)),
            (&Outcome::Blocked, vec![], &reply, Some(Symptom::Leak)),
            (&Outcome::Blocked, vec![], &address, Some(Symptom::WrongAddresses)),
            (
                &Outcome::Open(arrivals),
                vec![wrong_server],
                &reply,
                Some(Symptom::Leak),
            ),
            (&copied, vec![right], &None, None),
            (&copied, vec![], &None, Some(Symptom::NotHeard)),
            (&no_address, vec![], &address, Some(Symptom::WrongAddresses)),
            (
                &no_address,
                vec![],
                &Some(Ending::NoSuchName),
                Some(Symptom::WrongAddresses),
            ),
            (&no_address, vec![], &None, Some(Symptom::WrongAddresses)),
        ] {
            let observed = Observation {
                heard,
                ending: ending.clone(),
                ..Observation::default()
            };
            assert_eq!(judge(expected, &observed), symptom, "{expected}; {observed}");
        }
    }
}
