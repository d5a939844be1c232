//! `bench faults`: for how long requests fail after a node does.

mod beside_swarm;
mod failover;

use std::path::Path;

use anyhow::Result;
use xtask::{bench::Args, build, test_kernels};

use crate::{Effort, figure::Figure, guest};

pub(super) fn run(programs: &Path, effort: Effort, args: &Args) -> Result<Vec<Figure>> {
    if args.extra.inside {
        return failover::run(programs, effort, "ipvs", 3);
    }

    let mut figures = Vec::new();
    for datapath in &args.scale.datapaths {
        if datapath == "ipvs" {
            figures.extend(guest::rerun(&build::this()?, test_kernels::ipvs::run_program)?);
        } else {
            figures.extend(failover::run(programs, effort, datapath, 3)?);
            if args.extra.nodes > 3 {
                figures.extend(failover::run(programs, effort, datapath, args.extra.nodes)?);
            }
        }
    }
    if !args.extra.failover {
        figures.extend(beside_swarm::run(programs)?);
    }
    Ok(figures)
}
