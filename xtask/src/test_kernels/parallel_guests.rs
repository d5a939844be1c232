//! Runs work in several guests at once and summarises the results.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};

use super::test_output::{self, TestOutput};
use crate::suite::{Suite, Sums};
use crate::ui::table;

/// The work of one guest.
pub(super) struct Work {
    /// The suite's name.
    pub(super) name: String,
    pub(super) script: String,
    /// The expected number of tests. With `None`, the script's status alone decides.
    pub(super) tests: Option<usize>,
}

impl Work {
    /// Selects the tests whose name, `suite::test`, satisfies `keep`; `None` if none would run. Each of the program's
    /// `options` needs a leading space.
    pub(super) fn of(suite: &Suite, options: &str, keep: impl FnMut(&str) -> bool) -> Option<Work> {
        let suite = suite.select(keep)?;
        let mut options = options.to_owned();
        // Their long tests need what only a guest may have: IPVS, SCTP, WireGuard, netem.
        if [
            "behaviours",
            "cluster_address",
            "encryption",
            "false_verdicts",
            "real_packets",
            "slow_nodes",
            "stopped_holder",
            "trace",
            "walks",
        ]
        .contains(&suite.name.as_str())
        {
            options.push_str(" --include-ignored --show-output");
        }
        if !options.contains("--include-ignored") && suite.tests.iter().all(|test| test.ignored) {
            return None;
        }
        let tests: Vec<String> = suite.tests.into_iter().map(|test| test.name).collect();
        Some(Work {
            script: test_output::script(&suite.program, &options, &tests),
            tests: Some(tests.len()),
            name: suite.name,
        })
    }

    pub(super) fn named(mut self, name: &str) -> Work {
        name.clone_into(&mut self.name);
        self
    }

    /// Runs these lines of shell first.
    pub(super) fn after(mut self, lines: &str) -> Work {
        self.script.insert_str(0, lines);
        self
    }
}

/// Boots a guest that runs a script, forwards each line, and returns the script's status.
pub(super) type Boot<'a> = dyn Fn(&str, &mut dyn FnMut(&str)) -> anyhow::Result<i32> + Sync + 'a;

/// The outcome of one guest.
struct GuestEvent {
    name: String,
    /// The totals, if the program printed them.
    sums: Option<Sums>,
    /// Why it failed.
    fault: Option<anyhow::Error>,
    took: Duration,
}

/// Runs all work in at most `guests` concurrent guests. Streams their output, then prints a table.
pub(super) fn run(work: Vec<Work>, guests: usize, boot: &Boot<'_>) -> anyhow::Result<()> {
    let start = Instant::now();
    let guests = guests.clamp(1, work.len().max(1));
    println!(
        "... {} tests of {} programs, in {guests} guest(s) at a time",
        work.iter().map(|w| w.tests.unwrap_or(1)).sum::<usize>(),
        work.len(),
    );
    let (queue, told) = (Mutex::new(VecDeque::from(work)), Mutex::new(Vec::new()));
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
    std::thread::scope(|scope| {
        for _ in 0..guests {
            scope.spawn(|| {
                while let Some(work) = next() {
                    let one = one(work, guests > 1, boot);
                    told.lock().unwrap_or_else(PoisonError::into_inner).push(one);
                }
            });
        }
    });
    let mut told = told.into_inner().unwrap_or_else(PoisonError::into_inner);
    told.sort_by(|a: &GuestEvent, b: &GuestEvent| a.name.cmp(&b.name));
    let mut rows = vec![
        ["tests", "passed", "failed", "ignored", "s"]
            .map(str::to_owned)
            .to_vec(),
    ];
    let mut broken = Vec::new();
    for one in told {
        let sums = one.sums.unwrap_or_default();
        let numbers = [sums.passed, sums.failed, sums.ignored, one.took.as_secs()].map(|n| n.to_string());
        rows.push([vec![one.name.clone()], numbers.to_vec()].concat());
        broken.extend(one.fault.map(|fault| format!("{}: {fault:#}", one.name)));
    }
    println!("\n{}{} s in all", table(&rows), start.elapsed().as_secs());
    if !broken.is_empty() {
        bail!("{}", broken.join("\n"));
    }
    Ok(())
}

fn one(work: Work, named: bool, boot: &Boot<'_>) -> GuestEvent {
    let start = Instant::now();
    let mut seen = TestOutput::default();
    let ended = boot(&work.script, &mut |line| {
        seen.line(line);
        match named {
            true => println!("{:>13} | {line}", work.name),
            false => println!("{line}"),
        }
    });
    // Report a guest's crash in preference to its unfinished tests.
    let verdict = ended.and_then(|status| match work.tests {
        Some(tests) => seen.verdict(tests),
        None if status == 0 => Ok(Sums {
            passed: 1,
            ..Sums::default()
        }),
        None => Err(anyhow!("it ended with {status}; see the output above")),
    });
    let took = start.elapsed();
    println!(
        "... {}: {}, {} s",
        work.name,
        if verdict.is_ok() { "done" } else { "FAILED" },
        took.as_secs()
    );
    GuestEvent {
        name: work.name,
        sums: verdict.as_ref().ok().copied().or(seen.sums()),
        fault: verdict.err(),
        took,
    }
}
