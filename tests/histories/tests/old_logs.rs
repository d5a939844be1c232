//! Invariant 7: logs in the format of release 0.5 replay to the placements that release 0.5 has made of them.
//!
//! Each line of the fixture has one entry in hexadecimal, and what [`describe_placements`] returned after the state
//! machine of 0.5 had applied it. An empty line ends a log. Never write the fixture with a later release.

use std::io::read_to_string;

use cluster::state::{Envelope, State};
use flate2::read::GzDecoder;

const FIXTURE: &[u8] = include_bytes!("logs-0.5.txt.gz");

fn describe_placements(state: &State) -> String {
    let intent = state.intent();
    let mut parts = Vec::new();
    for (name, service) in &intent.services {
        for (relation, by_node) in [
            ("on", intent.placements.get(name)),
            ("leaves", intent.leaving.get(name)),
        ] {
            for (node, slots) in by_node.into_iter().flatten() {
                parts.push(format!("{name}{:?} {relation} {}", slots.0, node.0));
            }
        }
        parts.extend(service.problem.clone());
    }
    parts.join(" | ")
}

fn decode_entry(hex: &str) -> Envelope {
    let bytes = (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal"));
    Envelope::decode(&Vec::from_iter(bytes)).expect("an entry of release 0.5")
}

#[test]
fn old_logs_replay_to_the_same_placements() {
    let fixture = read_to_string(GzDecoder::new(FIXTURE)).unwrap();
    let logs = Vec::from_iter(fixture.split_terminator("\n\n"));
    assert_eq!(logs.len(), 233);

    for (number, log) in logs.iter().enumerate() {
        let mut state = State::default();
        for (index, line) in (1..).zip(log.lines()) {
            let (entry, expected) = line.split_once(' ').unwrap();
            let entry = decode_entry(entry);

            // A log keeps its refused commands.
            let _ = state.apply(index, &entry);
            assert_eq!(
                describe_placements(&state),
                expected,
                "log {number}, entry {index}: {:?}",
                entry.command
            );
        }
    }
}
