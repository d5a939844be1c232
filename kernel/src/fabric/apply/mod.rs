//! Executes an overlay plan. Consecutive steps of one namespace go out as one netlink chain, from one thread.

mod broken;
mod devices;
mod gro;
mod requests;
mod veth_removal;
mod worker;

use std::path::Path;

use overlay::{Ns, OverlayPlan, OverlayStep};

use self::{
    broken::Broken,
    worker::{StepOutcome, in_namespace},
};
use super::{Report, StepError, carrier};
use crate::netns::{self, Netns};

/// Executes a plan, treating the calling thread's namespace as the host's. A failure skips only dependent steps. Waits
/// until the devices that it brought up can send.
pub fn apply(plan: &OverlayPlan) -> Report {
    let mut report = Report::default();
    let mut broken = Broken::default();
    for group in plan.steps.chunk_by(|a, b| a.ns() == b.ns()) {
        let Some(ns) = group.first().map(OverlayStep::ns) else {
            continue;
        };
        let outcome = match ns {
            Ns::Host => in_namespace(group, &mut broken),
            Ns::Sandbox(path) | Ns::Task(path) => in_other(path, group, &mut broken),
        };
        for (step, result) in group.iter().zip(outcome) {
            match result {
                Ok(()) => report.done += 1,
                Err(e) => report.failed.push((step.clone(), e)),
            }
        }
    }
    carrier::wait(plan);
    report
}

fn in_other(path: &Path, group: &[OverlayStep], broken: &mut Broken) -> StepOutcome {
    let netns = Netns::open(path);
    let outcome = netns.and_then(|netns| netns::visit(&netns, || in_namespace(group, broken)));
    match outcome {
        Ok(outcome) => outcome,
        // The namespace has vanished, as the next observation will show. One step reports the error; the others refer
        // to it.
        Err(e) => {
            let mut first = Some(e);
            let each = |_| {
                Err(first
                    .take()
                    .map_or_else(|| StepError::Skipped(path.display().to_string()), StepError::Netns))
            };
            group.iter().map(each).collect()
        }
    }
}
