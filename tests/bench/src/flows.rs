//! `cargo xtask bench flows`: the path of `bench mesh`, with traffic counters at 1:100 and without them.
//!
//! Two labs differ by more than the counters cost. So one lab serves both sides, and the ingress node's netd restarts
//! with the other setting. That keeps the programs and maps in place. The backend's node counts nothing on this path.
//!
//! Single rounds differ by a factor of two, so the medians show only that the counters have no large cost.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;

use super::Effort;
use super::figure::Figure;
use super::mesh::{self, METRICS, Side};

/// Many short rounds, because the machine drifts by more than the counters cost.
const SECONDS: f64 = 0.3;

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let side = mesh::netd("bench-flows", programs)?;
    let mut rounds = Vec::new();
    let end = Instant::now() + Duration::from_secs(if effort.quick { 5 } else { 95 });
    while Instant::now() < end {
        rounds.push(if rounds.len() % 2 == 0 {
            (measure(&side, 100)?, measure(&side, 0)?)
        } else {
            let off = measure(&side, 0)?;
            (measure(&side, 100)?, off)
        });
    }
    let figures = METRICS.iter().enumerate().filter_map(|(at, (metric, _, unit))| {
        let pairs: Vec<_> = rounds.iter().map(|(on, off)| (on[at], off[at])).collect();
        Figure::from_rounds("flows", *metric, "sampling = 0", unit, &pairs)
    });
    Ok(figures.collect())
}

/// One figure for each of [`METRICS`].
fn measure(side: &Side, sampling: u16) -> anyhow::Result<Vec<f64>> {
    let ingress = side.lab.host("n1")?;
    ingress.configure(&format!("[metrics]\nsampling = {sampling}\n"))?;
    ingress.stop_netd()?;
    ingress.start_netd()?;
    let before = tests::balanced_connections(ingress)?;
    let way = side.way("netd")?;
    way.measure("short", 0.1)?;
    let counted = tests::balanced_connections(ingress)? > before;
    ensure!(counted == (sampling != 0), "sampling = {sampling} is not in effect");
    METRICS.iter().map(|(_, load, _)| way.measure(load, SECONDS)).collect()
}
