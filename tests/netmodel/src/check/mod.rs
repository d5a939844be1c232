//! Holds a real cluster against the model.

mod flows;
mod judge;
mod lapse;
mod mismatch;
mod packets;
mod promises;
mod shrink;
pub mod table;
mod tools;
pub mod walk;

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use rand::SeedableRng;
use rand::seq::SliceRandom;

use crate::plan::probes::{self, Case};
use crate::plan::{Random, Recipe, commands};
use crate::rig::Rig;
use crate::spec::{Cluster, Exit, Probe};
use mismatch::Mismatch;

/// A run fails if more than one in so many probes shows a mismatch that does not repeat.
const PROBES_FOR_EACH_VANISHED: usize = 1000;

/// The examples that are printed for each kind of mismatch.
const SHOWN_OF_A_KIND: usize = 3;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// How many kinds of mismatches are shrunk to their smallest cluster. Each takes a minute or more.
    #[arg(long, default_value_t = 1, global = true)]
    pub shrink: usize,
    /// After a failure, print how to enter the lab's machines, and keep them until Ctrl-C.
    #[arg(long, global = true)]
    pub keep: bool,
}

/// How much of a cluster at rest one check covers.
#[derive(Debug, Clone, Copy)]
struct Effort {
    /// The probes whose outcome is predicted. The rarest kinds among them are sent.
    candidates: usize,
    probes: usize,
    traces: usize,
    policy_checks: usize,
}

/// A run against one lab.
struct Checker {
    rig: Rig,
    random: Random,
    options: Options,
    totals: Totals,
}

#[derive(Default)]
struct Totals {
    probes: usize,
    traces: usize,
    policy_checks: usize,
    probes_during_changes: usize,
    /// The forbidden probes that were sent as soon as a command had ended.
    probes_after_commands: usize,
    /// Further such probes, whose client or server was a new task. The model cannot judge them without its place.
    unjudged_probes: usize,
    /// How each command has ended while a netd was stopped.
    exits_while_stopped: Vec<Exit>,
    /// The forbidden probes that have passed a stopped node after a command had named that node.
    passed_stopped_node: usize,
    /// An open flow counts once for each command that it has outlasted.
    surviving_flows: usize,
    /// The probes that were sent, by the rule that decides them.
    by_rule: BTreeMap<&'static str, usize>,
    /// The mismatches that did not show again, by their kind.
    vanished: BTreeMap<String, usize>,
    /// The kinds of mismatches that were shrunk.
    shrunk: usize,
}

impl Checker {
    fn start(seed: u64, options: &Options) -> Result<Checker> {
        Ok(Checker {
            rig: Rig::start()?,
            random: Random::seed_from_u64(seed),
            options: options.clone(),
            totals: Totals::default(),
        })
    }

    /// Predicts up to `count` of the probes that satisfy `is_wanted`.
    fn candidates(&mut self, count: usize, is_wanted: impl Fn(&Rig, &Probe) -> bool) -> Vec<Case> {
        let mut all = probes::all(&self.rig.model, &mut self.random);
        all.shuffle(&mut self.random);
        let wanted = all.into_iter().filter(|probe| is_wanted(&self.rig, probe)).take(count);
        wanted.map(|probe| Case::new(&self.rig.model, probe)).collect()
    }

    fn select(&mut self, candidates: Vec<Case>, count: usize) -> Vec<Case> {
        probes::select(&self.rig.model, candidates, count, &mut self.random)
    }

    /// Checks the packets of a cluster at rest, and what `trace` and `policy check` say of them.
    fn check_at_rest(&mut self, candidates: Vec<Case>, effort: Effort) -> Result<Vec<Mismatch>> {
        let cases = self.select(candidates, effort.probes);
        let mut mismatches = self.check_packets(&cases)?;

        // Where the packets go wrong, the tools may rightly disagree with the model. They cannot ask a stopped netd.
        if mismatches.is_empty() && self.rig.model.stopped.is_none() {
            mismatches.extend(self.check_wire(&cases)?);
            mismatches.extend(self.check_traces(&cases, effort.traces)?);
            mismatches.extend(self.check_policy_answers(effort.policy_checks)?);
        }
        Ok(mismatches)
    }

    /// Prints the mismatches by their kind, and the smallest cluster for the first kinds.
    fn report(&mut self, recipe: &Recipe, mismatches: &[Mismatch]) -> Result<()> {
        let mut kinds: BTreeMap<String, Vec<&Mismatch>> = BTreeMap::new();
        for mismatch in mismatches {
            kinds.entry(mismatch.kind()).or_default().push(mismatch);
        }
        for (kind, examples) in &kinds {
            println!("MISMATCH, {} of this kind: {kind}", examples.len());
            for example in examples.iter().take(SHOWN_OF_A_KIND) {
                println!("{example}");
            }
        }

        println!("The cluster has {:?}", recipe.settings);
        for (id, features) in &recipe.services {
            let tasks = self.rig.model.placement.tasks_of(*id);
            let nodes = Vec::from_iter(tasks.map(|(_, task)| task.node.to_string()));
            println!("  {id} on {}: {:?}", nodes.join(" and "), features.effective());
        }

        let placement = self.rig.model.placement.clone();
        let budget = self.options.shrink.saturating_sub(self.totals.shrunk);
        for examples in kinds.values().take(budget) {
            self.totals.shrunk += 1;
            self.print_smallest_cluster(recipe, &placement, examples[0])?;
        }
        self.keep_if_asked();
        Ok(())
    }

    fn keep_if_asked(&self) {
        if !self.options.keep {
            return;
        }

        for (machine, command) in self.rig.entrances() {
            println!("{machine}: {command}");
        }
        println!("The lab stays until Ctrl-C.");
        loop {
            std::thread::park();
        }
    }

    /// Ends a run without a lasting mismatch.
    fn finish(&mut self) -> Result<()> {
        let vanished: usize = self.totals.vanished.values().sum();
        ensure!(
            vanished * PROBES_FOR_EACH_VANISHED <= self.totals.probes,
            "{vanished} of {} probes failed once and then passed, which is too many for bad luck",
            self.totals.probes
        );
        self.rig.clear()
    }

    fn print_totals(&self) {
        let totals = &self.totals;
        println!(
            "{} probes under {} rules, {} traces, {} policy checks",
            totals.probes,
            totals.by_rule.len(),
            totals.traces,
            totals.policy_checks
        );
        if totals.probes_during_changes > 0 {
            println!(
                "{} forbidden probes during changes, and {} right after them; open flows outlasted a command {} times",
                totals.probes_during_changes, totals.probes_after_commands, totals.surviving_flows
            );
        }
        if totals.unjudged_probes > 0 {
            println!(
                "{} further probes met a new task, and were not judged",
                totals.unjudged_probes
            );
        }
        let exits = &totals.exits_while_stopped;
        if !exits.is_empty() {
            let done = exits.iter().filter(|exit| **exit == Exit::Done).count();
            println!(
                "while a netd was stopped, {} commands exited with 0 and {} with 3; {} probes passed a guard that it lacked",
                done,
                exits.len() - done,
                totals.passed_stopped_node
            );
        }
        for (kind, count) in &totals.vanished {
            println!("{count} did not show again: {kind}");
        }
    }
}

/// Prints the commands that make `cluster` from a new one.
fn print_commands(cluster: &Cluster) {
    for step in commands::steps(&Cluster::default(), cluster) {
        println!("    {}", step.action);
    }
}
