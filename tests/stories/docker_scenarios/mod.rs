//! What a user of the `docker` command observes on netd, against what real Swarm answered.
//!
//! tests/scenarios/README.md explains the scenarios and their stored answers.

mod scenario;
mod stage;

use std::sync::Mutex;

use anyhow::{Result, ensure};
use tests::in_lab;

use scenario::{Needs, Scenario};
use stage::{Orchestrator, Stage};

/// Scenarios that run at the same time in the shared lab.
const SHARING: usize = 4;
/// The scenarios with labs of their own are dealt to this many tests, which xtask runs side by side.
const HANDS: usize = 3;

#[test]
fn netd_equals_swarm_in_a_shared_lab() {
    in_shared_lab(Orchestrator::Netd, Needs::SharedCluster).unwrap();
}

#[test]
fn netd_equals_swarm_in_own_labs_1() {
    in_own_labs(Orchestrator::Netd, |index| index % HANDS == 0).unwrap();
}

#[test]
fn netd_equals_swarm_in_own_labs_2() {
    in_own_labs(Orchestrator::Netd, |index| index % HANDS == 1).unwrap();
}

#[test]
fn netd_equals_swarm_in_own_labs_3() {
    in_own_labs(Orchestrator::Netd, |index| index % HANDS == 2).unwrap();
}

#[test]
#[ignore = "lane docker"]
fn swarm_answers_as_stored_in_a_shared_lab() {
    in_shared_lab(Orchestrator::Swarm, Needs::SharedCluster).unwrap();
}

#[test]
#[ignore = "lane docker"]
fn swarm_answers_as_stored_in_own_labs() {
    in_own_labs(Orchestrator::Swarm, |_| true).unwrap();
}

#[test]
#[ignore = "lane docker"]
fn netd_equals_swarm_with_programs_that_cluster() {
    in_shared_lab(Orchestrator::Netd, Needs::Programs).unwrap();
}

#[test]
#[ignore = "lane docker"]
fn swarm_answers_as_stored_with_programs_that_cluster() {
    in_shared_lab(Orchestrator::Swarm, Needs::Programs).unwrap();
}

fn in_shared_lab(orchestrator: Orchestrator, needs: Needs) -> Result<()> {
    let mut scenarios = Scenario::chosen()?;
    scenarios.retain(|scenario| scenario.needs == needs);
    if scenarios.is_empty() {
        return Ok(());
    }
    let (waiting, faults) = (Mutex::new(scenarios.iter()), Mutex::new(Vec::new()));
    in_lab("scenarios", 2, |lab| {
        let stage = Stage::prepare(lab, orchestrator, None)?;
        if needs == Needs::Programs {
            stage.import_programs()?;
        }
        let next = || waiting.lock().unwrap().next();
        std::thread::scope(|scope| {
            for _ in 0..SHARING {
                scope.spawn(|| {
                    while let Some(scenario) = next() {
                        let fault = play(&stage, scenario);
                        faults.lock().unwrap().extend(fault);
                    }
                });
            }
        });
        Ok(())
    });
    no_faults(&faults.into_inner()?)
}

fn in_own_labs(orchestrator: Orchestrator, is_mine: impl Fn(usize) -> bool) -> Result<()> {
    let mut scenarios = Scenario::chosen()?;
    scenarios.retain(|scenario| scenario.needs.is_own_lab());
    let mut faults = Vec::new();
    for (_, scenario) in scenarios.iter().enumerate().filter(|(index, _)| is_mine(*index)) {
        in_lab(&scenario.name, scenario.nodes, |lab| {
            faults.extend(play(&Stage::prepare(lab, orchestrator, Some(scenario))?, scenario));
            Ok(())
        });
    }
    no_faults(&faults)
}

/// Returns the name of the scenario if it failed, and prints why.
fn play(stage: &Stage, scenario: &Scenario) -> Option<String> {
    let result = stage.run(scenario).and_then(|run| {
        let seconds = run.took.as_secs();
        match stage.orchestrator {
            Orchestrator::Netd => scenario.compare(&run),
            Orchestrator::Swarm => scenario.refresh(&run),
        }
        .map(|()| seconds)
    });
    match result {
        Ok(seconds) => {
            println!("{}: ok, {seconds} s", scenario.name);
            None
        }
        Err(error) => {
            println!("{}: FAILED: {error:#}", scenario.name);
            Some(scenario.name.clone())
        }
    }
}

fn no_faults(faults: &[String]) -> Result<()> {
    ensure!(faults.is_empty(), "these scenarios failed: {}", faults.join(", "));
    Ok(())
}
