//! Fuzzes every target briefly, replays saved failures, and checks that the fuzzer finds planted bugs.
#![allow(clippy::disallowed_methods, reason = "it is bounded in time")]

use std::time::{Duration, Instant, SystemTime};

use fuzz::{FuzzTarget, drive};
use netd_raft::peer::MessageKind;

/// Time per target; `NETD_FUZZ_MS` overrides it.
const EACH: Duration = Duration::from_millis(400);

#[test]
fn no_target_panics_or_hangs() {
    let each = std::env::var("NETD_FUZZ_MS").ok().and_then(|ms| ms.parse().ok());
    let each = each.map_or(EACH, Duration::from_millis);
    // A new seed for each run. Failing inputs are saved and reported.
    let seed = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap()
        .as_secs();
    let mut faults = Vec::new();
    for target in fuzz::all() {
        for (name, input) in fuzz::found(&target).unwrap() {
            if let Some(what) = drive::once(&target, &input) {
                faults.push(format!("found/{}/{name}: {what}", target.name));
            }
        }
        let (tried, fault) = drive::drive(&target, seed, each);
        println!("{:24} {tried} inputs", target.name);
        if let Some(fault) = fault {
            faults.push(format!(
                "{}: {}\ninput: {}",
                target.name,
                fault.what,
                fault.input.escape_ascii()
            ));
        }
    }
    assert!(faults.is_empty(), "seed {seed}\n{}", faults.join("\n"));
}

#[test]
fn examples_are_taken() {
    // A target that rejects its own examples tests nothing past its first check.
    let all = fuzz::all();
    let seeds = |name: &str| (all.iter().find(|t| t.name == name).unwrap().seeds)();
    for m in seeds("row-stream") {
        assert!(!netd_gossip::rows::decode_all(&m).unwrap().is_empty());
    }
    for s in seeds("state-snapshot") {
        cluster::state::State::decode(&s).unwrap();
    }
    let heard = fuzz::raft_kinds();
    for kind in [
        MessageKind::PreVote,
        MessageKind::Vote,
        MessageKind::Append,
        MessageKind::Heartbeat,
        MessageKind::Snapshot,
        MessageKind::TimeoutNow,
    ] {
        assert!(heard.contains(&kind), "manager 1 hears {kind:?}: {heard:?}");
    }
    assert!(seeds("gossip-packets").len() > 3, "two nodes talk");
    serde_json::from_slice::<model::ServiceSpec>(&seeds("api-json")[0]).unwrap();
    let update = seeds("api-json").into_iter();
    assert_eq!(
        update
            .filter(|s| serde_json::from_slice::<model::api::ClusterUpdate>(s).is_ok())
            .count(),
        1
    );
}

/// Targets with typical bugs.
mod planted {
    /// Trusts a two-byte length prefix.
    pub(crate) fn length_is_believed(octets: &[u8]) {
        if octets.first() != Some(&b'N') || octets.len() < 4 {
            return;
        }
        let len = usize::from(u16::from_be_bytes([octets[1], octets[2]]));
        let _ = std::str::from_utf8(&octets[3..3 + len]);
    }

    /// Sums untrusted numbers.
    pub(crate) fn sum_overflows(octets: &[u8]) {
        let json = serde_json::from_slice::<serde_json::Value>(octets);
        let from = json
            .ok()
            .and_then(|v| Some(v.get("from")?.as_u64()? + v.get("count")?.as_u64()?));
        let _ = from;
    }

    /// Uses a key range whose end precedes its start.
    pub(crate) fn range_is_backwards(octets: &[u8]) {
        let map = std::collections::BTreeMap::from([(1u8, ()), (9, ())]);
        if let [b'R', from, to, ..] = octets {
            let _ = map
                .range((std::ops::Bound::Excluded(*from), std::ops::Bound::Included(*to)))
                .count();
        }
    }

    /// Advances by an untrusted step.
    pub(crate) fn never_ends(octets: &[u8]) {
        let [b'S', step, rest @ ..] = octets else {
            return;
        };
        let end = fuzz::drive::cpu_time() + fuzz::drive::SLOW;
        let mut at = 0;
        // So that the test ends.
        while at < rest.len() && fuzz::drive::cpu_time() <= end {
            at += usize::from(*step);
        }
    }
}

#[test]
fn what_is_planted_is_found() {
    let target = |name, seeds, open| FuzzTarget { name, seeds, open };
    let targets = [
        target("length", || vec![b"N\0\x05hello".to_vec()], planted::length_is_believed),
        target(
            "sum",
            || vec![br#"{"from":1,"count":2}"#.to_vec()],
            planted::sum_overflows,
        ),
        target("range", || vec![vec![b'R', 2, 8]], planted::range_is_backwards),
        target("step", || vec![b"S\x01some".to_vec()], planted::never_ends),
    ];
    for target in targets {
        let begun = Instant::now();
        let (tried, fault) = drive::drive(&target, 7, Duration::from_secs(10));
        let fault = fault.unwrap_or_else(|| panic!("{} was not found in {tried} inputs", target.name));
        println!(
            "{}: found by input {tried}, in {:?}: {}",
            target.name,
            begun.elapsed(),
            fault.what
        );
        assert!(fault.input.len() <= 40, "cut short: {}", fault.input.escape_ascii());
        if !fault.what.starts_with("panicked") {
            continue;
        }
        assert!(drive::once(&target, &fault.input).is_some(), "and does it again");
        let (again, same) = drive::drive(&target, 7, Duration::from_secs(10));
        assert_eq!(again, tried, "the same seed makes the same inputs");
        assert_eq!(same.map(|f| f.input), Some(fault.input));
    }
}
