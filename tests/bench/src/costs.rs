//! `cargo xtask bench costs`: counts what both data paths cost, and compares that with the recorded figures.

use std::path::Path;

use anyhow::{bail, ensure};
use lab::{Lab, Options};
use tests::costs::{self, Costs};
use xtask::bench::{Args, Contender, Extra};
use xtask::{packages, ui};

use super::figure::Figure;
use super::{Effort, instructions};

/// Returns a figure for each cost, with the recorded one as its contender.
pub(super) fn run(bench: &Path, programs: &Path, args: &Args) -> anyhow::Result<Vec<Figure>> {
    ensure!(!args.quick, "the costs need all rounds; leave out --quick");
    packages::ensure(packages::MAPS)?;
    let mut measured = ui::during("the maps of idle nodes", || {
        costs::measure_idle_maps(&Lab::new("bench-costs", Options::new(2, 0, programs))?)
    })?;

    for figure in instructions::run(bench, args)? {
        // The daemons' periodic work adds to some rounds, so the lowest count is the most repeatable one.
        if !figure.metric.ends_with("at_rest") {
            measured.insert(name_cost(&figure.metric), figure.min.round() as u64);
        }
    }

    let recorded = costs::read_recorded()?;
    if args.extra.record {
        costs::record(&measured)?;
    } else {
        if let Some(name) = recorded.keys().find(|name| !measured.contains_key(*name)) {
            bail!(
                "{name} is recorded but was not measured; if that is intended, try: cargo xtask bench costs --record"
            );
        }
        costs::compare(&measured, &recorded)?;
    }
    Ok(describe(&measured, &recorded))
}

/// The guest's part: the loads of `bench mesh --lane`, on netd's data paths alone.
pub(super) fn inside(programs: &Path, effort: Effort, extra: &Extra) -> anyhow::Result<Vec<Figure>> {
    instructions::inside(programs, effort, extra, &[Contender::Ipvs, Contender::Ebpf])
}

/// `bench mesh` gives the metrics of IPVS no prefix.
fn name_cost(metric: &str) -> String {
    let prefix = if metric.starts_with("ebpf_") { "" } else { "ipvs_" };
    format!("{prefix}{metric}_instructions")
}

fn describe(measured: &Costs, recorded: &Costs) -> Vec<Figure> {
    let mut figures = Vec::new();
    for (name, &now) in measured {
        let unit = if name.ends_with("_kib") { "KiB" } else { "instructions" };
        let compared = recorded.get(name).and_then(|&before| {
            Figure::of_costs("costs", name.clone(), "recorded", unit, &[(now as f64, before as f64)])
        });
        figures.push(compared.unwrap_or_else(|| Figure::own("costs", name.clone(), unit, &[now as f64])));
    }
    figures
}
