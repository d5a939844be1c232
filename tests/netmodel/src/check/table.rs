//! Runs the fixed table of pairs.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::mismatch::Mismatch;
use super::{Checker, Effort, Options};
use crate::plan::{Recipe, table};

#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// Run only these clusters of the table, such as 1,2. The first ones have the most pairs.
    #[arg(long, value_delimiter = ',')]
    pub clusters: Vec<usize>,
    /// The most probes for each cluster.
    #[arg(long, default_value_t = 4000)]
    pub probes: usize,
}

pub fn run(args: &Args, options: &Options) -> Result<()> {
    let all = table::first_clusters(args.clusters.iter().copied().max().unwrap_or(usize::MAX));
    let numbers = if args.clusters.is_empty() {
        Vec::from_iter(1..=all.len())
    } else {
        args.clusters.clone()
    };
    let is_in_table = |number: &usize| (1..=all.len()).contains(number);
    ensure!(
        numbers.iter().all(is_in_table),
        "--clusters: the table has the clusters 1 to {}",
        table::clusters().len()
    );

    let chosen = Vec::from_iter(numbers.iter().map(|number| all[number - 1].clone()));
    let (covered, valid) = table::coverage(&chosen);
    println!("clusters {numbers:?}, with {covered} of {valid} pairs");

    let effort = Effort {
        candidates: usize::MAX,
        probes: args.probes,
        traces: args.probes / 100,
        policy_checks: args.probes / 40,
    };
    let mut checker = Checker::start(0, options)?;
    let mut failed = Vec::new();
    for (number, recipe) in numbers.iter().zip(&chosen) {
        let mismatches = check_cluster(&mut checker, *number, recipe, effort)?;

        if !mismatches.is_empty() {
            checker.report(recipe, &mismatches)?;
            failed.push(number.to_string());
        }
    }

    checker.print_totals();
    ensure!(
        failed.is_empty(),
        "netd differs from the model; to repeat: cargo xtask model table --clusters {}",
        failed.join(",")
    );
    checker.finish()
}

fn check_cluster(checker: &mut Checker, number: usize, recipe: &Recipe, effort: Effort) -> Result<Vec<Mismatch>> {
    let start = Instant::now();
    if let Err(error) = checker.rig.rebuild(&recipe.cluster()) {
        println!("{}", checker.rig.logged_warnings());
        return Ok(vec![Mismatch::not_at_rest(&error)]);
    }
    println!("cluster {number}: built in {} s", start.elapsed().as_secs());

    let start = Instant::now();
    let candidates = checker.candidates(effort.candidates, |_, _| true);
    let mismatches = checker.check_at_rest(candidates, effort)?;
    let seconds = start.elapsed().as_secs();
    println!(
        "cluster {number}: checked in {seconds} s, {} mismatches",
        mismatches.len()
    );
    Ok(mismatches)
}
