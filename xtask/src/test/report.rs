//! Collects the totals of a test run and the seconds of its phases, and prints them at the end.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use anyhow::{bail, ensure};

use crate::suite::Sums;
use crate::ui::table;

/// Shared by phases that run at the same time.
pub(super) struct Report {
    start: Instant,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    phases: Vec<Phase>,
    /// By the title of the suite.
    sums: BTreeMap<String, Sums>,
}

struct Phase {
    name: String,
    /// Seconds since the start of the run.
    began: u64,
    seconds: u64,
    /// Why it failed.
    error: Option<String>,
}

impl Report {
    pub(super) fn new() -> Report {
        Report {
            start: Instant::now(),
            results: Mutex::default(),
        }
    }

    /// Times a phase that later ones depend on.
    pub(super) fn prepare<T>(&self, name: &str, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        println!("=== {name}");
        let began = self.start.elapsed();
        let result = work();
        let seconds = (self.start.elapsed() - began).as_secs();
        println!("=== {name}: {}, {seconds} s", word(result.is_ok()));
        self.results().phases.push(Phase {
            name: name.to_owned(),
            began: began.as_secs(),
            seconds,
            error: result.as_ref().err().map(|error| format!("{error:#}")),
        });
        result
    }

    /// Times a phase of tests. If it fails, the run goes on and fails at its end.
    pub(super) fn check(&self, name: &str, work: impl FnOnce() -> anyhow::Result<()>) {
        if let Err(error) = self.prepare(name, work) {
            eprintln!("{error:#}");
        }
    }

    pub(super) fn count(&self, suite: String, sums: Sums) {
        *self.results().sums.entry(suite).or_default() += sums;
    }

    /// Prints the totals and the phases. Fails if a phase failed or no test ran.
    pub(super) fn finish(self) -> anyhow::Result<()> {
        let mut results = self.results();
        let mut total = Sums::default();
        let mut rows = vec![["tests", "passed", "failed", "ignored"].map(str::to_owned).to_vec()];
        for (suite, sums) in &results.sums {
            total += *sums;
            if sums.passed + sums.failed > 0 {
                rows.push(row(suite, *sums));
            }
        }
        rows.push(row("all", total));
        println!("\n{}", table(&rows));

        results.phases.sort_by_key(|phase| phase.began);
        let mut rows = vec![["phase", "from", "seconds", "result"].map(str::to_owned).to_vec()];
        for phase in &results.phases {
            rows.push(vec![
                phase.name.clone(),
                phase.began.to_string(),
                phase.seconds.to_string(),
                word(phase.error.is_none()).to_owned(),
            ]);
        }
        println!("{}", table(&rows));
        let seconds = self.start.elapsed().as_secs();
        println!("{} passed, {} failed in {seconds} s", total.passed, total.failed);

        // The reasons are repeated here, because a CI system may keep only the end of a long output.
        let mut failed = Vec::new();
        for phase in &results.phases {
            if let Some(error) = &phase.error {
                println!("{}: {error}", phase.name);
                failed.push(phase.name.as_str());
            }
        }
        if !failed.is_empty() {
            bail!("failed: {}; see the output above", failed.join("; "));
        }
        ensure!(
            total.passed > 0,
            "no test was run; try: cargo xtask test, without a filter"
        );
        Ok(())
    }

    fn results(&self) -> MutexGuard<'_, Results> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn word(passed: bool) -> &'static str {
    if passed { "ok" } else { "FAILED" }
}

fn row(name: &str, sums: Sums) -> Vec<String> {
    let numbers = [sums.passed, sums.failed, sums.ignored].map(|n| n.to_string());
    [&[name.to_owned()][..], &numbers].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_passes_only_if_a_test_ran_and_no_phase_failed() {
        let run = |passed: u64, phase: anyhow::Result<()>| {
            let report = Report::new();
            report.check("first", || phase);
            report.check("second", || Ok(()));
            let sums = Sums {
                passed,
                ..Sums::default()
            };
            report.count("suite".to_owned(), sums);
            report.finish().map_err(|error| error.to_string())
        };
        assert_eq!(run(1, Ok(())), Ok(()));
        assert!(run(0, Ok(())).unwrap_err().starts_with("no test was run"));
        let broken = Err(anyhow::anyhow!("broken"));
        assert!(run(1, broken).unwrap_err().starts_with("failed: first;"));
    }
}
