//! The lanes `docker`, `operations` and `packets`: all tests of some stories, also those that other runs ignore.

use lab::{Engine, EngineForm};

use super::report::Report;
use super::{HAS_GUESTS, schedule, stories};
use crate::build;
use crate::packages::{self, Package};
use crate::suite::{self, BOTH_DATA_PATHS, Suite};
use crate::{engines, test_kernels, tools};

pub(super) struct LongLane {
    stories: &'static [&'static str],
    /// Those of them whose labs are too large for debug programs.
    with_release: &'static [&'static str],
    /// A module among the unit tests of `kernel`.
    kernel_tests: Option<&'static str>,
    packages: &'static [&'static [Package]],
}

pub(super) const OPERATIONS: LongLane = LongLane {
    stories: &[
        "addresses",
        "broken_labs",
        "monitoring",
        "netctl_lab",
        "package",
        "page",
        "trace",
    ],
    with_release: &["page"],
    kernel_tests: None,
    packages: &[packages::OPERATIONS, packages::RELEASE],
};

pub(super) const PACKETS: LongLane = LongLane {
    stories: &[
        "cluster_address",
        "colliding_flows",
        "encryption",
        "half_alive",
        "kernel_names",
        "map_sizes",
        "real_packets",
        "stopped_holder",
        "walks",
    ],
    with_release: &[],
    kernel_tests: Some("floods"),
    packages: &[&[packages::REDIS]],
};

impl LongLane {
    pub(super) fn run(&self, filter: Option<&str>, report: &Report) -> anyhow::Result<()> {
        let not_run = report.prepare("install", || install(&self.packages.concat()))?;
        let all = report.prepare("build", suite::everything)?;
        let mut chosen = whole(&all, filter);
        let kernel = self.kernel_tests.and_then(|module| {
            let kernel = suite::named("kernel", &chosen).ok()?;
            kernel.select(|test| test.contains(module))
        });
        chosen.retain(|suite| suite.is_story && self.stories.contains(&suite.name.as_str()));
        let (large, small): (Vec<_>, Vec<_>) = chosen
            .into_iter()
            .partition(|story| self.with_release.contains(&story.name.as_str()));
        let programs = build::programs_for_stories()?;
        report.check("stories", || stories::run(&small, &programs, false, report).map(drop));

        let mut on_ipvs = small;
        on_ipvs.retain(schedule::runs_on_ipvs);
        if HAS_GUESTS && !on_ipvs.is_empty() {
            report.check("stories on IPVS", || test_kernels::run_stories_on_ipvs(&on_ipvs, None));
        }

        if !large.is_empty() {
            let release = report.prepare("release build", build::optimised_programs_for_stories)?;
            report.check("large labs", || stories::run(&large, &release, false, report).map(drop));
        }
        if let Some(kernel) = kernel {
            report.check("kernel", || super::run_suites(&[kernel], &["--test-threads=1"], report));
        }
        not_run.iter().for_each(|line| eprintln!("{line}"));
        Ok(())
    }
}

/// These compare with answers of Swarm 28, and install that engine themselves.
const ALWAYS_28: &[&str] = &["docker_behaviours", "docker_recordings", "docker_scenarios"];

/// Runs the stories `docker_*` on each engine and image store. `NETD_LAB_DOCKER` limits the run to one.
pub(super) fn docker(filter: Option<&str>, report: &Report) -> anyhow::Result<()> {
    let engines = match std::env::var_os(Engine::VARIABLE) {
        Some(_) => vec![EngineForm::of_environment()?],
        None => EngineForm::ALL.to_vec(),
    };
    let not_run = report.prepare("install", || {
        engines::ensure_podman(&lab::Podman::ALL)?;
        install(
            &[
                &[packages::MMDEBSTRAP, packages::POSTGRESQL, packages::REDIS],
                packages::ETCD,
            ]
            .concat(),
        )
    })?;
    let all = report.prepare("build", suite::stories)?;
    let mut runs = Vec::new();
    for story in whole(&all, filter).into_iter().filter(Suite::needs_docker) {
        let is_repeat = |engine: &EngineForm| {
            engines.len() > 1 && *engine != EngineForm::Classic(Engine::V28) && ALWAYS_28.contains(&story.name.as_str())
        };
        runs.extend(engines.iter().filter(|engine| !is_repeat(engine)).map(|engine| Suite {
            engine: Some(*engine),
            ..story.clone()
        }));
    }
    let programs = build::programs_for_stories()?;
    report.check("stories", || stories::run(&runs, &programs, false, report).map(drop));
    not_run.iter().for_each(|line| eprintln!("{line}"));
    Ok(())
}

/// Returns a line for each tool that cannot be had.
fn install(more: &[Package]) -> anyhow::Result<Vec<String>> {
    packages::ensure(&[packages::STORIES, more].concat())?;
    // The upgrade needs both engines in any case.
    engines::ensure(&Engine::ALL)?;
    Ok(tools::fetch_missing())
}

/// The matching tests that this machine can run, with the ignored ones.
fn whole(all: &[Suite], filter: Option<&str>) -> Vec<Suite> {
    let can_run = |test: &str| !test.contains(BOTH_DATA_PATHS) && !tools::is_missing_for(test);
    let matching = suite::matching(all, filter);
    let mut chosen: Vec<Suite> = matching.iter().filter_map(|suite| suite.select(can_run)).collect();
    chosen.iter_mut().for_each(|suite| suite.include_ignored = true);
    chosen
}
