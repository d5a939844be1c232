//! Runs the tests of stories, several at a time. They mostly wait, for example for a death or an expiry.

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context, anyhow, ensure};

use super::report::Report;
use super::schedule::{self, Cost, SECONDS_FILE, Schedule, Seconds};
use crate::build;
use crate::cpu_time::CpuMeter;
use crate::suite::{Suite, Sums};

/// Tests that run at the same time, on two CPUs or more.
const WORKERS: usize = 4;
/// The lines of a failed story's reason that the end of a run repeats.
const REASON_LINES: usize = 8;

/// Runs the stories with the binaries in `programs`. Returns the seconds of each test that had a process to itself.
///
/// Measuring their CPU time costs a few percent of a CPU, so `measures_cpu` must ask for it.
pub(super) fn run(stories: &[Suite], programs: &Path, measures_cpu: bool, report: &Report) -> anyhow::Result<Seconds> {
    let stories = &crate::features::runnable_here(stories)?;
    for story in stories.iter().filter(|story| !story.include_ignored) {
        let sums = Sums {
            ignored: story.tests.iter().filter(|test| test.ignored).count() as u64,
            ..Sums::default()
        };
        report.count(story.title(), sums);
    }
    let schedule = Schedule::new(stories, &usual_seconds());
    let run = Run {
        programs,
        measures_cpu,
        report,
        jobs: schedule.loaded.len() + schedule.shared.len() + schedule.alone.len(),
        progress: Mutex::default(),
    };
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    run.all(schedule.loaded, schedule.shared, WORKERS.min(2 * cpus))?;
    run.all(schedule.alone, VecDeque::new(), 1)?;
    let progress = run.progress.into_inner().unwrap_or_else(PoisonError::into_inner);
    ensure!(
        progress.failed.is_empty(),
        "failed:\n  {}",
        progress.failed.join("\n  ")
    );
    Ok(progress.seconds)
}

/// The first lines of a story's panic message, indented, without the logs that follow them.
fn failure_reason(output: &str) -> String {
    let from_panic = output.lines().skip_while(|line| !line.contains(" panicked at "));
    let message = from_panic.skip(1).take_while(|line| !line.starts_with("---- "));
    let lines = message.take(REASON_LINES).map(|line| format!("\n    {line}"));
    lines.collect()
}

fn usual_seconds() -> Seconds {
    schedule::parse_seconds(&fs::read_to_string(build::root().join(SECONDS_FILE)).unwrap_or_default())
}

/// Stores measured seconds for later runs, and forgets the tests that are not among `all`.
pub(super) fn record(measured: Seconds, all: &[Suite]) -> anyhow::Result<()> {
    let mut seconds = usual_seconds();
    seconds.extend(measured);
    seconds.retain(|name, _| all.iter().flat_map(|story| &story.tests).any(|test| test.name == *name));
    let text = schedule::print_seconds(&seconds);
    fs::write(build::root().join(SECONDS_FILE), text).with_context(|| format!("writing {SECONDS_FILE}"))
}

struct Run<'a> {
    programs: &'a Path,
    measures_cpu: bool,
    report: &'a Report,
    jobs: usize,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    finished: usize,
    failed: Vec<String>,
    seconds: Seconds,
}

impl Run<'_> {
    /// The first worker runs `in_turn` first. All workers take from `shared`.
    fn all(&self, mut in_turn: VecDeque<Suite>, shared: VecDeque<Suite>, workers: usize) -> anyhow::Result<()> {
        let shared = Mutex::new(shared);
        let next = || shared.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for _ in 0..workers {
                let mut own = std::mem::take(&mut in_turn);
                threads.push(scope.spawn(move || {
                    while let Some(job) = own.pop_front().or_else(next) {
                        self.one(&job)?;
                    }
                    anyhow::Ok(())
                }));
            }
            for thread in threads {
                thread.join().map_err(|_| anyhow!("a story's thread panicked"))??;
            }
            Ok(())
        })
    }

    fn one(&self, job: &Suite) -> anyhow::Result<()> {
        let name = match (&job.tests[..], job.engine) {
            ([test], None) => test.name.clone(),
            ([test], Some(engine)) => format!("{} on Docker {}", test.name, engine.name()),
            _ => job.title(),
        };
        println!("... {name}");
        let start = Instant::now();
        let mut output = String::new();
        let mut collect = |line: &str| {
            if !line.trim().is_empty() {
                output += &format!("{line}\n");
            }
        };
        let mut meter = None;
        let mut start_meter = |pid| meter = self.measures_cpu.then(|| CpuMeter::start(pid));
        let sums = job.run_and_notify(&["--test-threads=1"], self.programs, &mut collect, &mut start_meter)?;
        let seconds = start.elapsed().as_secs();
        let cpu = meter.map(|meter| meter.finish().as_secs());
        self.report.count(job.title(), sums);
        // Under the lock, so that the output of two tests does not interleave.
        let mut progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        progress.finished += 1;
        if sums.failed > 0 || job.include_ignored {
            print!("{output}");
        }
        let word = if sums.failed == 0 { "ok" } else { "FAILED" };
        let of_cpu = cpu.map(|cpu| format!(", {cpu} CPU-seconds")).unwrap_or_default();
        println!(
            "[{}/{}] {name}: {word}, {seconds} s{of_cpu}",
            progress.finished, self.jobs
        );
        if sums.failed > 0 {
            progress.failed.push(format!("{name}{}", failure_reason(&output)));
        } else if let [test] = &job.tests[..] {
            progress
                .seconds
                .insert(test.name.clone(), Cost { elapsed: seconds, cpu });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_ends_before_the_logs() {
        let output = "---- a::b stdout ----\nthread 'a::b' panicked at story.rs:35:9:\nn1# netctl node ls\n  ended with 1\n---- n1 netd.log\nINFO ready\n";
        assert_eq!(failure_reason(output), "\n    n1# netctl node ls\n      ended with 1");
        assert_eq!(failure_reason("stories: signal: 9 (SIGKILL)\n"), "");
    }
}
