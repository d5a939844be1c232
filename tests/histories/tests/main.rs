//! Runs the histories. `NETD_HISTORIES=5000..9000` chooses other seeds, and `NETD_HISTORIES=17` a single one, whose
//! failure then lists every event.

mod held_updates;
mod old_logs;
mod swaps;

use std::{ops::Range, panic::catch_unwind};

use histories::{FIRST_SEED_WITH_SHARED_SOURCES, History, Report};

const DEFAULT_SEEDS: Range<u64> = 0..150;

/// Later seeds that fail if one of the rarer protections is taken out. A change of the generator changes their meaning.
const RARE_SEEDS: &[u64] = &[
    210, 269, 276, 296, 399, 444, 470, 528, 595, 649, 1710, 2153, 3663, 3733, 4383, 4991, 5222, 12298, 12873, 92089,
    200_197, 301_055, 306_660, 306_707, 313_362, 314_662, 318_975, 320_450, 320_451, 322_061, 322_081, 400_011,
    402_860, 403_279, 407_370, 419_194, 425_718, 428_940, 513_559, 514_011, 520_156, 607_520, 610_799, 702_514,
    706_907, 710_364, 1_000_512, 1_000_817, 1_000_855, 1_000_903, 1_001_270, 1_001_732, 1_006_296, 1_006_993,
    1_007_701, 1_008_078, 1_012_145, 1_020_574, 1_027_301, 1_038_837, 1_039_734, 1_044_515, 1_046_139, 1_047_147,
    1_051_720, 1_074_468,
];

fn parse_seeds(text: &str) -> Option<Range<u64>> {
    match text.split_once("..") {
        Some((first, end)) => Some(first.parse().ok()?..end.parse().ok()?),
        None => text.parse().ok().map(|seed| seed..seed + 1),
    }
}

/// Panics with a shrunk history if the seed violates an invariant.
fn check_seed(seed: u64, with_trace: bool) -> Report {
    let history = History::generate(seed);
    let report = catch_unwind(|| history.run(false)).unwrap_or_else(|_| panic!("seed {seed} panics:\n{history}"));
    let Some(violation) = &report.violation else {
        return report;
    };

    let shrunk = history.shrink(violation.invariant);
    let report = shrunk.run(with_trace);
    let violation = report.violation.expect("the shrunk history fails too");
    panic!(
        "{}\nseed {seed} violates invariant {}: {}\n{shrunk}\nfor its events: NETD_HISTORIES={seed} cargo test -p histories",
        report.trace.join("\n"),
        violation.invariant,
        violation.description
    );
}

#[test]
fn random_histories_keep_the_invariants() {
    if let Ok(text) = std::env::var("NETD_HISTORIES") {
        let seeds = parse_seeds(&text)
            .filter(|seeds| !seeds.is_empty())
            .expect("NETD_HISTORIES must be SEED or FIRST..END");
        for seed in seeds.clone() {
            check_seed(seed, seeds.end - seeds.start == 1);
        }
        return;
    }

    // A simulation in which nothing restarts or waits would keep every invariant.
    let reports = Vec::from_iter(DEFAULT_SEEDS.map(|seed| check_seed(seed, false)));
    assert!(reports.iter().filter(|report| report.rows_found > 0).count() > reports.len() / 2);
    assert!(reports.iter().filter(|report| report.hints_followed > 0).count() > reports.len() / 10);
}

#[test]
fn histories_with_shared_sources_keep_the_invariants() {
    for seed in (FIRST_SEED_WITH_SHARED_SOURCES..).take(100) {
        check_seed(seed, false);
    }
}

#[test]
fn rare_histories_keep_the_invariants() {
    for seed in RARE_SEEDS {
        check_seed(*seed, false);
    }
}

#[test]
fn a_seed_always_has_the_same_events() {
    assert_eq!(History::generate(1).run(true), History::generate(1).run(true));
}
