//! The lanes `operations` and `packets`: all tests of some programs, also those that the ordinary run ignores.

use lab::Engine;

use crate::build::{self, Profile};
use crate::packages::{self, Package};
use crate::test_programs::{self, Sums, TestProgram};
use crate::{engines, stories, tools};

pub(crate) struct LongLane {
    programs: &'static [&'static str],
    /// Those of them whose labs are too large for debug programs.
    with_release: &'static [&'static str],
    /// A module among the unit tests of `kernel`.
    kernel_tests: Option<&'static str>,
    packages: &'static [Package],
}

pub(crate) const OPERATIONS: LongLane = LongLane {
    programs: &["broken_labs", "monitoring", "netctl_lab", "package", "page", "trace"],
    with_release: &["page"],
    kernel_tests: None,
    packages: packages::OPERATIONS,
};

pub(crate) const PACKETS: LongLane = LongLane {
    programs: &["kernel_names", "map_sizes", "real_packets", "walks"],
    with_release: &[],
    kernel_tests: Some("floods"),
    packages: &[],
};

impl LongLane {
    /// Returns whether all passed.
    pub(crate) fn run(&self, filter: Option<&str>, sums: &mut Vec<Sums>) -> anyhow::Result<bool> {
        packages::ensure(self.packages)?;
        engines::ensure(&Engine::ALL)?;
        let not_run = tools::fetch_missing();
        let mut programs = test_programs::everything()?;
        programs.iter_mut().for_each(|program| program.whole = true);
        let kernel = test_programs::of("kernel", programs.clone())?;
        programs.retain(|program| self.programs.contains(&program.name.as_str()));
        let built = build::target_dir()?.join("debug");
        let (large, small): (Vec<_>, Vec<_>) = TestProgram::chosen(programs, filter)?
            .into_iter()
            .partition(|program| self.with_release.contains(&program.name.as_str()));
        let mut passed = stories::run(small, filter, &built, sums)?;
        if !large.is_empty() {
            passed &= stories::run(large, filter, &build::programs(Profile::Release, build::ALL)?, sums)?;
        }
        if self
            .kernel_tests
            .is_some_and(|module| module.contains(filter.unwrap_or_default()))
        {
            passed &= stories::run(vec![kernel], self.kernel_tests, &built, sums)?;
        }
        not_run.iter().for_each(|line| eprintln!("{line}"));
        Ok(passed)
    }
}
