//! Runs a walk of changes, rollbacks, drains and stopped daemons: a seeded one, or the fixed tour.

use std::time::Instant;

use anyhow::{Result, bail, ensure};
use rand::SeedableRng;

use super::flows::Flow;
use super::judge::judge;
use super::mismatch::{Mismatch, Symptom};
use super::promises::Unrest;
use super::{Checker, Effort, Options};
use crate::plan::commands::Step;
use crate::plan::probes::{Case, client_service, server_service};
use crate::plan::walk::{Operation, Walk};
use crate::plan::{Action, Random, Signal, tour};
use crate::rig::{MANAGER, Observation, Round};
use crate::spec::{Cluster, Model, Name, Outcome, Place, Probe, ServiceId};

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
    /// Make most operations stopped daemons, rollbacks, and changes of a host's rules in DOCKER-USER.
    #[arg(long)]
    pub guards: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub struct TourArgs {
    /// Leave out the removal of a trusted client, which waits over a minute for its address.
    #[arg(long)]
    pub quick: bool,
}

/// What a run carries from one operation to the next.
#[derive(Default)]
struct Progress {
    flows: Vec<Flow>,
    /// Exists while a netd is stopped.
    outage: Option<Unrest>,
}

pub fn run(args: &Args, options: &Options) -> Result<()> {
    let mut random = Random::seed_from_u64(args.seed);
    let mut walk = Walk {
        prefers_guards: args.guards,
        ..Walk::default()
    };
    walk.advance(args.skip, &mut random);
    let operations = walk
        .clone()
        .advance(args.operations.saturating_sub(args.skip), &mut random);

    let mut checker = Checker::start(args.seed, options)?;
    if let Some(number) = checker.follow(walk, &operations, args.skip)? {
        bail!(
            "netd differs from the model; to repeat: cargo xtask model walk{} --seed {} --skip {} --operations {number}",
            if args.guards { " --guards" } else { "" },
            args.seed,
            number.saturating_sub(SHOWN_OPERATIONS)
        );
    }
    checker.finish()
}

pub fn run_tour(args: &TourArgs, options: &Options) -> Result<()> {
    let mut checker = Checker::start(0, options)?;
    if checker
        .follow(tour::start(), &tour::operations(!args.quick), 0)?
        .is_some()
    {
        bail!("netd differs from the model; to repeat: cargo xtask model tour");
    }

    let exits = &checker.totals.exits_while_stopped;
    ensure!(
        exits.starts_with(&tour::EXITS_WHILE_STOPPED),
        "while a netd was stopped, the commands ended as {exits:?}, but the first must end as {:?}",
        tour::EXITS_WHILE_STOPPED
    );
    checker.finish()
}

impl Checker {
    /// Builds the cluster of `walk`, and takes `operations`, whose numbers begin after `skipped`. Stops at the first
    /// one that shows a mismatch, reports it, and returns its number.
    fn follow(&mut self, mut walk: Walk, operations: &[Operation], skipped: usize) -> Result<Option<usize>> {
        let mut progress = self.build_start(&walk)?;
        let start = Instant::now();
        let last = skipped + operations.len();
        let mut history = Vec::new();
        for (number, &operation) in (skipped + 1..).zip(operations) {
            println!("[{number}/{last}, {} s] {operation}", start.elapsed().as_secs());
            let steps = walk.steps(operation);
            walk = walk.after(operation);

            let mismatches = self.operate(operation, &steps, &mut progress).unwrap_or_else(|error| {
                println!("{}", self.rig.logged_warnings());
                vec![Mismatch::not_at_rest(&error)]
            });
            history.push(steps);
            if !mismatches.is_empty() {
                self.report_walk(&walk, &history, &mismatches)?;
                return Ok(Some(number));
            }
        }

        self.print_totals();
        Ok(None)
    }

    fn build_start(&mut self, walk: &Walk) -> Result<Progress> {
        if let Some(node) = walk.drained {
            self.rig
                .act(&Action::Netctl(format!("node drain {node}")), |_| Ok(()))?;
        }
        self.rig.rebuild(&walk.recipe.cluster())?;

        let mut progress = Progress::default();
        if let Some(node) = walk.stopped {
            self.rig.act(&Action::StopDaemon(node, Signal::Terminate), |_| Ok(()))?;
            progress.outage = Some(self.leave_rest());
        }
        Ok(progress)
    }

    fn report_walk(&mut self, walk: &Walk, history: &[Vec<Step>], mismatches: &[Mismatch]) -> Result<()> {
        println!("The commands of the last operations were:");
        for step in history[history.len().saturating_sub(SHOWN_OPERATIONS)..]
            .iter()
            .flatten()
        {
            println!("    {}", step.action);
        }
        if let (Some(node), false) = (walk.drained, self.options.shrink == 0) {
            // The smallest cluster fixes each task's node by constraints instead.
            self.rig.host(MANAGER).netctl(&format!("node activate {node}"))?;
        }

        self.report(&walk.recipe, mismatches)?;
        self.print_totals();
        Ok(())
    }

    /// Takes the steps of one operation.
    fn operate(&mut self, operation: Operation, steps: &[Step], progress: &mut Progress) -> Result<Vec<Mismatch>> {
        let Progress { flows, outage } = progress;
        match (operation, outage.as_mut()) {
            (Operation::StopDaemon(..), _) => {
                let mismatches = self.take_watched_steps(operation, steps, flows)?;
                *outage = Some(self.leave_rest());
                Ok(mismatches)
            }
            // The returning netd closes the guards that it lacks, so forbidden probes may pass until it is at rest.
            (Operation::StartDaemon(_), _) => {
                *outage = None;
                let before = self.rig.model.clone();
                self.take_unwatched_steps(steps)?;
                let broken = self.check_flows(flows, &before)?;
                Ok([broken, self.check_after_operation(None, flows)?].concat())
            }
            (_, Some(unrest)) => {
                self.close_flows(flows)?;
                let mismatches = self.change_while_stopped(unrest, steps)?;
                match operation {
                    Operation::Remove(id) if mismatches.is_empty() => self.check_successor(unrest, id),
                    _ => Ok(mismatches),
                }
            }
            (Operation::Lapse(id, lapse), None) => self.check_lapse(id, lapse),
            (Operation::FailUpdate(..) | Operation::UndoUpdate(..), None) => {
                self.update_and_return(operation, steps, flows)
            }
            (_, None) => self.take_watched_steps(operation, steps, flows),
        }
    }

    /// Takes an update and the steps back to the former cluster. The cluster between them gets a full check too.
    fn update_and_return(
        &mut self,
        operation: Operation,
        steps: &[Step],
        flows: &mut Vec<Flow>,
    ) -> Result<Vec<Mismatch>> {
        let (update, way_back) = steps.split_at(1);
        let mismatches = if let Operation::FailUpdate(id, _) = operation {
            // Until it rolls back, the update may open and close anything.
            self.close_flows(flows)?;
            let before = self.rig.model.cluster.clone();
            self.take_unwatched_steps(update)?;
            [
                self.check_differences_from(&before)?,
                self.check_after_operation(Some(id), flows)?,
            ]
            .concat()
        } else {
            self.take_watched_steps(operation, update, flows)?
        };

        if !mismatches.is_empty() || way_back.is_empty() {
            return Ok(mismatches);
        }
        self.take_watched_steps(operation, way_back, flows)
    }

    /// Checks the probes whose outcome would differ if the present tasks still had the guards of `former`.
    fn check_differences_from(&mut self, former: &Cluster) -> Result<Vec<Mismatch>> {
        let former = Model {
            cluster: former.clone(),
            ..self.rig.model.clone()
        };
        let differing = self.candidates(EFFORT.candidates, |rig, probe| {
            rig.model.predict(probe).outcome != former.predict(probe).outcome
        });
        let cases = self.select(differing, EFFORT.probes);
        self.check_packets(&cases)
    }

    fn take_unwatched_steps(&mut self, steps: &[Step]) -> Result<()> {
        for step in steps {
            self.rig.act(&step.action, |_| Ok(()))?;
            self.rig.model.cluster = step.cluster.clone();
            self.rig.wait_for_rest()?;
        }
        Ok(())
    }

    /// Checks the cluster during and after each step.
    fn take_watched_steps(
        &mut self,
        operation: Operation,
        steps: &[Step],
        flows: &mut Vec<Flow>,
    ) -> Result<Vec<Mismatch>> {
        for step in steps {
            let before = self.rig.model.clone();
            let mut mismatches = self.act_under_watch(operation, step)?;
            if mismatches.is_empty() {
                mismatches = self.check_flows(flows, &before)?;
            }
            if !mismatches.is_empty() {
                return Ok(mismatches);
            }
        }
        self.check_after_operation(operation.service(), flows)
    }

    fn check_after_operation(&mut self, service: Option<ServiceId>, flows: &mut Vec<Flow>) -> Result<Vec<Mismatch>> {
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
        if self.rig.model.stopped.is_some() {
            // These few probes are the ones that usually need netd.
            candidates.extend(self.candidates(
                count,
                |_, probe| matches!(probe, Probe::Lookup(lookup) if lookup.name == Name::Foreign),
            ));
        }
        candidates
    }

    /// Takes one step while forbidden probes are sent. Returns those that passed and are still forbidden afterwards,
    /// and those that the step forbids and that passed right after it.
    fn act_under_watch(&mut self, operation: Operation, step: &Step) -> Result<Vec<Mismatch>> {
        let before = self.rig.model.clone();
        let mut forbidden = self.candidates_around(operation.service(), 4 * FORBIDDEN_PROBES);
        forbidden.retain(|case| case.prediction.outcome == Outcome::Blocked);
        let forbidden = self.select(forbidden, FORBIDDEN_PROBES);

        let mut passed: Vec<(&Case, Observation)> = Vec::new();
        let mut sent = 0;
        let mut turns = forbidden.chunks(FORBIDDEN_PER_ROUND).cycle();
        let mut watch = |round: &mut Round<'_>| {
            let cases = turns.next().unwrap_or_default();
            sent += cases.len();
            let observed = cases.iter().zip(round.probe(cases)?);
            passed.extend(observed.filter(|(_, observed)| judge(&Outcome::Blocked, observed).is_some()));
            Ok(())
        };

        let mut mismatches = Vec::new();
        if operation.changes_only_guards() {
            let mut unrest = self.leave_rest();
            let closing = self.choose_forbidden(&unrest, &step.cluster);
            let exit = self.rig.act(&step.action, &mut watch)?;
            unrest.promises.record(&step.cluster, exit);
            mismatches = self.check_forbidden(&unrest, &closing)?;
        } else {
            self.rig.act(&step.action, &mut watch)?;
        }
        self.rig.settle(&step.cluster, &mut watch)?;
        self.totals.probes_during_changes += sent;

        let after = &self.rig.model;
        passed.retain(|(case, seen)| {
            let is_excused = [&before, after]
                .iter()
                .any(|model| has_reached_allowed_target(model, &case.probe, seen));
            let swaps_guards =
                matches!(operation, Operation::UndoUpdate(..)) && before.may_hand_over(after, &case.probe);
            forbids(after, &case.probe) && !is_excused && !swaps_guards
        });
        let leaks = passed
            .iter()
            .map(|(case, seen)| Mismatch::of_case(&before, case, Symptom::LeakDuringChange, seen));
        mismatches.extend(leaks);
        Ok(mismatches)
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
