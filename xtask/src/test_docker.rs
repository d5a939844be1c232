//! `cargo xtask test --lane docker`: every test of the stories `docker_*`, on each engine.

use lab::Engine;

use crate::test_programs::{self, Sums, TestProgram};
use crate::{build, engines, stories, tools};

/// Returns whether all passed. `NETD_LAB_DOCKER` limits the run to one engine.
pub(crate) fn run(filter: Option<&str>, sums: &mut Vec<Sums>) -> anyhow::Result<bool> {
    // The upgrade needs both engines in any case.
    engines::ensure(&Engine::ALL)?;
    let engines = match std::env::var_os(Engine::VARIABLE) {
        Some(_) => vec![Engine::of_environment()?],
        None => Engine::ALL.to_vec(),
    };
    let not_run = tools::fetch_missing();
    let mut programs = test_programs::everything()?;
    programs.retain(TestProgram::needs_docker);
    let mut runs = Vec::new();
    for program in TestProgram::chosen(programs, filter)? {
        runs.extend(engines.iter().map(|engine| TestProgram {
            engine: Some(*engine),
            whole: true,
            ..program.clone()
        }));
    }
    let passed = stories::run(runs, filter, &build::target_dir()?.join("debug"), sums);
    for line in not_run {
        eprintln!("{line}");
    }
    passed
}
