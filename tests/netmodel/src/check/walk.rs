//! Runs a seeded walk of changes, drains and kills.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use rand::SeedableRng;

use super::flows::Flow;
use super::judge::judge;
use super::mismatch::{Mismatch, Symptom};
use super::{Checker, Effort, Options};
use crate::plan::probes::{Case, client_service, server_service};
use crate::plan::walk::{Operation, Walk};
use crate::plan::{Random, commands};
use crate::rig::{Action, MANAGER, Observation};
use crate::spec::{Cluster, Model, Outcome, Place, Probe, ServiceId};

/// The check after each operation. Two thirds of its candidates concern the service that has changed.
const EFFORT: Effort = Effort {
    candidates: 1500,
    probes: 200,
    traces: 2,
    policy_checks: 3,
};

/// The forbidden probes that take turns during a change.
const FORBIDDEN_PROBES: usize = 120;
const FORBIDDEN_PER_ROUND: usize = 30;
const PAUSE_BETWEEN_ROUNDS: Duration = Duration::from_millis(20);

/// The operations that a failure's report repeats.
const SHOWN_OPERATIONS: usize = 5;

#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// Fixes the operations. Placement and timing still differ between runs.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    #[arg(long, default_value_t = 100)]
    pub operations: usize,
    /// Build the cluster that the walk has after so many operations at once, and go on from there.
    #[arg(long, default_value_t = 0)]
    pub skip: usize,
}

pub fn run(args: &Args, options: &Options) -> Result<()> {
    let mut random = Random::seed_from_u64(args.seed);
    let mut walk = Walk::default();
    for _ in 0..args.skip {
        walk.advance(&mut random);
    }

    let mut checker = Checker::start(args.seed, options)?;
    if let Some(node) = walk.drained {
        let drain = Action::Netctl(format!("node drain {node}"));
        checker.rig.change(&drain, &Cluster::default(), |_| Ok(()))?;
    }
    checker.rig.rebuild(&walk.recipe.cluster())?;

    let start = Instant::now();
    let mut flows = Vec::new();
    let mut history = Vec::new();
    for number in args.skip + 1..=args.operations {
        let operation = walk.advance(&mut random);
        println!(
            "[{number}/{}, {} s] {operation}",
            args.operations,
            start.elapsed().as_secs()
        );

        let actions = actions(operation, &checker.rig.model.cluster, &walk.recipe.cluster());
        history.push(Vec::from_iter(actions.iter().map(|(action, _)| action.to_string())));
        let mismatches = checker.operate(&actions, operation.service(), &mut flows)?;
        if mismatches.is_empty() {
            continue;
        }

        println!("The last commands were:");
        for command in history[history.len().saturating_sub(SHOWN_OPERATIONS)..]
            .iter()
            .flatten()
        {
            println!("    {command}");
        }
        if let (Some(node), false) = (walk.drained, options.shrink == 0) {
            // The smallest cluster fixes each task's node by constraints instead.
            checker.rig.host(MANAGER).netctl(&format!("node activate {node}"))?;
        }
        checker.report(&walk.recipe, &mismatches)?;
        checker.print_totals();
        bail!(
            "netd differs from the model; to repeat: cargo xtask model walk --seed {} --skip {} --operations {number}",
            args.seed,
            number.saturating_sub(SHOWN_OPERATIONS)
        );
    }

    checker.print_totals();
    checker.finish()
}

/// What an operator does for an operation, each with the cluster that it leads to.
fn actions(operation: Operation, from: &Cluster, to: &Cluster) -> Vec<(Action, Cluster)> {
    let action = match operation {
        Operation::Drain(node) => Action::Netctl(format!("node drain {node}")),
        Operation::Activate(node) => Action::Netctl(format!("node activate {node}")),
        Operation::KillDaemon(node) => Action::KillDaemon(node),
        _ => {
            let steps = commands::steps(from, to).into_iter();
            return steps.map(|step| (Action::Netctl(step.command), step.cluster)).collect();
        }
    };
    vec![(action, to.clone())]
}

impl Checker {
    /// Takes the actions of one operation, and checks the cluster during and after each.
    fn operate(
        &mut self,
        actions: &[(Action, Cluster)],
        service: Option<ServiceId>,
        flows: &mut Vec<Flow>,
    ) -> Result<Vec<Mismatch>> {
        for (action, cluster) in actions {
            let before = self.rig.model.clone();
            let mut mismatches = self.act_under_watch(action, cluster, service)?;
            if mismatches.is_empty() {
                mismatches = self.check_flows(flows, &before)?;
            }
            if !mismatches.is_empty() {
                return Ok(mismatches);
            }
        }

        let candidates = self.candidates_around(service, EFFORT.candidates);
        let mismatches = self.check_at_rest(candidates.clone(), EFFORT)?;
        if mismatches.is_empty() {
            let current = Vec::from_iter(candidates.iter().map(|case| Case::new(&self.rig.model, case.probe)));
            self.renew_flows(flows, &current)?;
        }
        Ok(mismatches)
    }

    fn candidates_around(&mut self, service: Option<ServiceId>, count: usize) -> Vec<Case> {
        let mut candidates = self.candidates(count / 3, |_, _| true);
        candidates.extend(self.candidates(count - count / 3, |rig, probe| {
            service.is_none() || client_service(probe) == service || server_service(&rig.model, probe) == service
        }));
        candidates
    }

    /// Takes one action while forbidden probes are sent. Returns those that passed and are still forbidden afterwards.
    fn act_under_watch(
        &mut self,
        action: &Action,
        cluster: &Cluster,
        service: Option<ServiceId>,
    ) -> Result<Vec<Mismatch>> {
        let before = self.rig.model.clone();
        let mut forbidden = self.candidates_around(service, 4 * FORBIDDEN_PROBES);
        forbidden.retain(|case| case.prediction.outcome == Outcome::Blocked);
        let forbidden = self.select(forbidden, FORBIDDEN_PROBES);

        let mut passed: Vec<(&Case, Observation)> = Vec::new();
        let mut sent = 0;
        let mut turns = forbidden.chunks(FORBIDDEN_PER_ROUND).cycle();
        let changed = self.rig.change(action, cluster, |round| {
            let cases = turns.next().unwrap_or_default();
            sent += cases.len();
            let observed = cases.iter().zip(round.probe(cases)?);
            passed.extend(observed.filter(|(_, observed)| judge(&Outcome::Blocked, observed).is_some()));
            std::thread::sleep(PAUSE_BETWEEN_ROUNDS);
            Ok(())
        });
        self.totals.probes_during_changes += sent;
        if let Err(error) = changed {
            println!("{}", self.rig.logged_warnings());
            return Ok(vec![Mismatch::not_at_rest(&error)]);
        }

        let after = &self.rig.model;
        passed.retain(|(case, seen)| {
            let is_excused = [&before, after]
                .iter()
                .any(|model| has_reached_allowed_target(model, &case.probe, seen));
            forbids(after, &case.probe) && !is_excused
        });
        let leaks = passed
            .iter()
            .map(|(case, seen)| Mismatch::of_case(&before, case, Symptom::LeakDuringChange, seen));
        Ok(leaks.collect())
    }
}

/// A client that no longer exists has no rights.
fn forbids(model: &Model, probe: &Probe) -> bool {
    let has_gone = matches!(probe.client(), Place::Task(task) if !model.placement.tasks.contains_key(&task));
    has_gone || model.predict(probe).outcome == Outcome::Blocked
}

/// Whether a VIP has led a published port to its target, and the client may call that target itself.
///
/// A task opens its listeners one by one. Until it listens on the published number too, its VIP translates that port.
fn has_reached_allowed_target(model: &Model, probe: &Probe, seen: &Observation) -> bool {
    let (Probe::Connection(mut connection), [heard]) = (*probe, &seen.heard[..]) else {
        return false;
    };
    let port = connection.to.port();
    let service = model.placement.service_at(connection.to.ip());
    let published = service.and_then(|id| model.cluster.services[&id].publication_of(connection.protocol, port));
    if published.is_none_or(|ports| ports.target_of(port) != heard.port) {
        return false;
    }

    connection.to.set_port(heard.port);
    !forbids(model, &Probe::Connection(connection))
}
