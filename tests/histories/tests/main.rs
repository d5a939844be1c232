//! Runs the histories. `NETD_HISTORIES=5000..9000` chooses other seeds, and `NETD_HISTORIES=17` a single one, whose
//! failure then lists every event. Commas separate several choices. The seeds that the tests name may run in format 6;
//! set `NETD_HISTORIES_FORMAT_6` to repeat one of those.
//!
//! # What the seeds guard
//!
//! Taking out the code in the second column makes the seed fail. After a change of the generator, find such seeds
//! again, and update `RARE_SEEDS`.
//!
//! | seed | taken out |
//! |--:|---|
//! | 1 | `must_find` |
//! | 7 | `abandoned_files` |
//! | 10 | `no_empty_start` |
//! | 41 | the other handovers, and `find_ending_writer` |
//! | 58 | the comparison of stacks for twins |
//! | 69 | `follow_predecessor`, `check_volume_is_unambiguous`, the slot numbers in `narrow_adoptable` |
//! | 106 | handovers from services that have left the file |
//! | 113 | `must_stop_first` |
//! | 528 | `nodes_of_other_stacks` |
//! | 3733 | the slot's template in `moves_without_data_loss` |
//! | 4991 | the source in a release |
//! | 5222 | `awaits_update_on_files` |
//! | 12298 | `covered_volumes` |
//! | 12873 | placed sharers in `has_given_up` |
//! | 200197 | `is_superseded` |
//! | 301055 | left files in `add_numbered` |
//! | 306660 | `is_before_first_start` |
//! | 306707 | the slot numbers in `is_superseded` |
//! | 313362 | the record in `numbers_of_users` |
//! | 314662 | `keeps_source` |
//! | 318975 | `pending_slots_awaiting_data` |
//! | 320451 | `awaits_data_to_start` in `release_commands` |
//! | 322061 | `is_kept_for_global_task` |
//! | 322081 | `record_kept_files` |
//! | 400011 | departed services in `is_taken_over` |
//! | 402860 | the record among the shunned copies of `narrow_adoptable` |
//! | 403279 | kept volumes in `is_superseded` |
//! | 407370 | left files in `is_abandoned` |
//! | 419194 | `is_taking_over` |
//! | 425718 | the predecessor before a dropped source in `place_by_record` |
//! | 428940 | the end of avoidance in `record_kept_files` |
//! | 513559 | `find_preceding_update` |
//! | 514011 | the other users of a copy in `is_abandoned` |
//! | 520156 | the modes in `is_taking_over` and `apply_outcome` |
//! | 607520 | the waiting task in `must_hold` |
//! | 610799 | `outlasts_dropped_files` |
//! | 706907 | the named mounts in `is_of_image` |
//! | 1000512 | `has_shared_with` for removed services |
//! | 1000817 | `list_handed_over` |
//! | 1001270 | the writers in `describe_directory` |
//! | 1006993 | `has_current_files_in` |
//! | 1008078 | the other slots in `narrow_adoptable` |
//! | 1061047 | `has_our_image` |
//! | 1074468 | `is_waiting_sidecar` |

mod deployments;
mod held_updates;
mod old_logs;
mod swaps;

use std::{ops::Range, panic::catch_unwind};

use histories::{
    FIRST_SEED_WITH_CONTROLLER, FIRST_SEED_WITH_KNOWN_DATABASES, FIRST_SEED_WITH_SHARED_SOURCES, History, Report,
};

const DEFAULT_SEEDS: Range<u64> = 0..150;

/// Later seeds that fail if one of the rarer protections is taken out. A change of the generator changes their meaning.
const RARE_SEEDS: &[u64] = &[
    210, 269, 276, 296, 399, 444, 470, 528, 595, 649, 1710, 2153, 3663, 3733, 4383, 4991, 5222, 12298, 12873, 92089,
    200_197, 301_055, 306_660, 306_707, 313_362, 314_662, 318_975, 320_450, 320_451, 322_061, 322_081, 400_011,
    402_860, 403_279, 407_370, 419_194, 425_718, 428_940, 513_559, 514_011, 520_156, 607_520, 610_799, 702_514,
    706_907, 710_364, 1_000_512, 1_000_817, 1_000_855, 1_000_903, 1_001_270, 1_001_732, 1_006_296, 1_006_993,
    1_007_701, 1_008_078, 1_012_145, 1_020_574, 1_027_301, 1_038_837, 1_039_734, 1_044_515, 1_046_139, 1_047_147,
    1_051_720, 1_061_047, 1_074_468, 2_000_249, 2_000_269, 2_010_013, 2_010_310, 2_010_967, 2_011_366, 2_011_382,
    2_011_845, 2_012_087, 2_012_116, 2_013_394, 2_013_502, 2_013_843, 2_015_066, 2_015_087, 2_018_936, 2_029_110,
    2_031_215,
];

fn parse_seeds(text: &str) -> Option<Range<u64>> {
    match text.split_once("..") {
        Some((first, end)) => Some(first.parse().ok()?..end.parse().ok()?),
        None => text.parse().ok().map(|seed| seed..seed + 1),
    }
}

/// Returns the shrunk history if the seed violates an invariant.
fn run_history(seed: u64, history: History, with_trace: bool) -> Result<Report, String> {
    let report = catch_unwind(|| history.run(false)).map_err(|_| format!("seed {seed} panics:\n{history}"))?;
    let Some(violation) = &report.violation else {
        return Ok(report);
    };

    let shrunk = history.shrink(violation.invariant);
    let report = shrunk.run(with_trace);
    let violation = report.violation.expect("the shrunk history fails too");
    Err(format!(
        "{}\nseed {seed} violates invariant {}: {}\n{shrunk}\nfor its events: NETD_HISTORIES={seed} cargo test -p histories",
        report.trace.join("\n"),
        violation.invariant,
        violation.description
    ))
}

#[track_caller]
fn check_seed(seed: u64) -> Report {
    run_history(seed, History::generate_in_any_format(seed), false).unwrap_or_else(|failure| panic!("{failure}"))
}

#[test]
fn random_histories_keep_the_invariants() {
    if let Ok(text) = std::env::var("NETD_HISTORIES") {
        let ranges = text
            .split(',')
            .map(|range| parse_seeds(range).expect("NETD_HISTORIES must list SEED or FIRST..END"));
        let seeds = Vec::from_iter(ranges.flatten());
        let with_trace = seeds.len() == 1;
        let generate = match std::env::var_os("NETD_HISTORIES_FORMAT_6") {
            Some(_) => History::generate_in_any_format,
            None => History::generate,
        };
        let failures = seeds
            .into_iter()
            .filter_map(|seed| run_history(seed, generate(seed), with_trace).err());
        assert_eq!(
            failures.inspect(|failure| println!("{failure}")).count(),
            0,
            "seeds fail"
        );
        return;
    }

    // A simulation in which nothing restarts or waits would keep every invariant.
    let reports = Vec::from_iter(DEFAULT_SEEDS.map(check_seed));
    assert!(reports.iter().filter(|report| report.rows_found > 0).count() > reports.len() / 2);
    assert!(reports.iter().filter(|report| report.hints_followed > 0).count() > reports.len() / 10);
}

#[test]
fn histories_with_shared_sources_keep_the_invariants() {
    for seed in (FIRST_SEED_WITH_SHARED_SOURCES..).take(100) {
        check_seed(seed);
    }
}

#[test]
fn histories_with_known_databases_keep_the_invariants() {
    for seed in (FIRST_SEED_WITH_KNOWN_DATABASES..).take(150) {
        check_seed(seed);
    }
}

#[test]
fn histories_with_deployments_by_the_leader_keep_the_invariants() {
    let seeds = (FIRST_SEED_WITH_CONTROLLER..).take(12);
    let reports = seeds.map(|seed| run_history(seed, History::generate(seed), false));
    let results = reports.flat_map(|report| report.unwrap_or_else(|failure| panic!("{failure}")).deployments);

    // A controller that refused everything would keep every invariant.
    let (failures, successes): (Vec<_>, Vec<_>) = results.partition(Option::is_some);
    assert!(
        !failures.is_empty() && successes.len() > failures.len() / 2,
        "{failures:#?}"
    );
}

#[test]
fn rare_histories_keep_the_invariants() {
    for seed in RARE_SEEDS {
        check_seed(*seed);
    }
}

#[test]
fn a_seed_always_has_the_same_events() {
    assert_eq!(History::generate(1).run(true), History::generate(1).run(true));
}
