//! Logs in the formats 3 to 6 replay to exactly the results and states that release 0.6 has made of them.
//!
//! During an upgrade, managers of both releases apply the same log, and a manager may replay a log of any age. So a
//! new behaviour of [`State::apply`] must ask for a newer format. That includes the words of a refusal or of a
//! service's problem, because snapshots store them.
//!
//! # The fixture
//!
//! Each line of `logs-0.6.txt.gz` has an entry's index, its bytes in hexadecimal, the [`digest`] of its outcome, and
//! that of the snapshot after it. An empty line ends a log. The digests cover stored bytes, which no renaming or
//! restructuring of types may change. **Never write the fixture with a later release.** To see what 0.6 has computed,
//! copy this directory into a checkout of `c980e5f5`, and print the state there.
//!
//! # How the logs were made
//!
//! In a copy of that commit, `State::apply` wrote down its entries while three generators ran:
//!
//! - this package's unit and property tests, whose logs were then repeated in each format;
//! - `tests/histories`, with its deployments, drains, dead nodes and rollbacks. A third of those histories raise the
//!   format or change a setting midway;
//! - random commands for floating addresses, their movers, the services that use them, and their nodes.
//!
//! All ran under every combination of the cluster's `volumes` and `protection` that the format has, and the first two
//! with each value of `volumes` on services. Entries that the leader would not propose in that format were left out.
//! 0.6 then replayed all logs with coverage counters. A greedy choice kept logs until they reached every counter of
//! this package that any log reached, and preferred those that reached one in a further format or combination.

use std::{collections::BTreeSet, io::read_to_string};

use cluster::state::{Envelope, State};
use flate2::read::GzDecoder;
use model::{Release, format, spec::VolumePolicy};
use ring::digest::SHA256;

const FIXTURE: &[u8] = include_bytes!("logs-0.6.txt.gz");

/// Each format with each value of the cluster's `volumes` that it has, and `protection=strict` from format 6 on.
const COMBINATIONS: usize = 1 + 2 + 3 + 6;

/// What decides the rules for data in a cluster.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Settings {
    format: Release,
    stays: bool,
    stay_all: bool,
    strict_protection: bool,
}

impl Settings {
    fn of(state: &State) -> Settings {
        let intent = state.intent();
        let fields = &intent.fields.cluster;
        Settings {
            format: format::of(&intent),
            stays: fields.volumes == Some(VolumePolicy::Stay),
            stay_all: fields.stay_all,
            strict_protection: fields.strict_protection,
        }
    }
}

/// The first four bytes of SHA-256, in hexadecimal.
fn digest(bytes: &[u8]) -> String {
    let hash = ring::digest::digest(&SHA256, bytes);
    hash.as_ref()[..4].iter().map(|byte| format!("{byte:02x}")).collect()
}

fn decode_entry(hex: &str) -> Envelope {
    let bytes = (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal"));
    Envelope::decode(&Vec::from_iter(bytes)).expect("an entry of release 0.6")
}

/// Replays one log, and adds the settings that it passes through to `seen`. Describes the first entry that differs.
fn replay(log: &str, seen: &mut BTreeSet<Settings>) -> Result<(), String> {
    let mut state = State::default();
    for (number, line) in (1..).zip(log.lines()) {
        let [index, entry, expected_outcome, expected_state] = Vec::from_iter(line.split(' '))[..] else {
            panic!("a damaged line: {line}");
        };
        let entry = decode_entry(entry);
        let outcome = state.apply(index.parse().expect("an index"), &entry);

        let difference = if digest(&postcard::to_allocvec(&outcome).expect("an outcome")) != expected_outcome {
            "outcome"
        } else if digest(&state.encode().expect("a snapshot")) != expected_state {
            "state"
        } else {
            seen.insert(Settings::of(&state));
            continue;
        };

        let intent = state.intent();
        let problems = Vec::from_iter(intent.services.values().filter_map(|service| service.problem.as_ref()));
        return Err(format!(
            "entry {number} gives another {difference} under {:?}\n  command: {:?}\n  outcome: {outcome:?}\n  \
             placements: {:?}\n  problems: {problems:?}",
            Settings::of(&state),
            entry.command,
            intent.placements,
        ));
    }
    Ok(())
}

#[test]
fn the_logs_of_0_6_replay_to_the_same_states() {
    let fixture = read_to_string(GzDecoder::new(FIXTURE)).expect("a complete fixture");
    let mut seen = BTreeSet::new();
    let mut failures = Vec::new();
    for (number, log) in (1..).zip(fixture.split_terminator("\n\n")) {
        if let Err(failure) = replay(log, &mut seen) {
            failures.push(format!("log {number}, {failure}"));
        }
    }

    assert!(
        failures.is_empty(),
        "{} logs differ from release 0.6. The first ones:\n{}",
        failures.len(),
        failures[..failures.len().min(8)].join("\n")
    );
    assert!(seen.len() >= COMBINATIONS, "the logs have only {seen:#?}");
}
