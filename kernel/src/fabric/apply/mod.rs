//! Executes an overlay plan. Consecutive steps of one namespace go out as one netlink chain, from one thread.
//!
//! A *chain* is a batch of requests in one system call. `worker` runs the steps of a namespace, `requests`
//! and `devices` translate them, and `broken` tracks the failures that make later steps pointless.

mod broken;
mod devices;
mod gro;
mod requests;
mod veth_removal;
mod worker;

use std::{collections::BTreeSet, path::Path};

use overlay::{Ns, OverlayPlan, OverlayStep, Rule};

pub use self::devices::tunnel_ifindex;
use self::{
    broken::Broken,
    worker::{StepOutcome, apply_steps, fail_all},
};
use super::{Report, StepError, carrier};
use crate::{
    netns::{self, Netns},
    rtnl::request::delete_rule,
};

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
            Ns::Host => apply_steps(group, &mut broken),
            Ns::Sandbox(path) | Ns::Task(path) => apply_in_namespace(path, group, &mut broken),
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

fn apply_in_namespace(path: &Path, group: &[OverlayStep], broken: &mut Broken) -> StepOutcome {
    let netns = Netns::open(path);
    let outcome = netns.and_then(|netns| netns::visit(&netns, || apply_steps(group, broken)));
    match outcome {
        Ok(outcome) => outcome,
        // The namespace has vanished, as the next observation will show.
        Err(e) => fail_all(group.len(), StepError::Netns(e), &path.display().to_string()),
    }
}

/// Deletes policy rules from a namespace, which need not have a path. A missing rule is no error.
pub fn remove_rules(netns: &Netns, rules: &BTreeSet<Rule>) -> Result<(), StepError> {
    if rules.is_empty() {
        return Ok(());
    }

    let deletions = Vec::from_iter(rules.iter().map(|rule| delete_rule(&requests::to_rule(rule))));
    let mut refusals = netns.rtnl()?.execute(&deletions)?.into_iter().filter_map(Result::err);
    match refusals.find(|refusal| !refusal.is_absent()) {
        Some(refusal) => Err(StepError::Refused(refusal)),
        None => Ok(()),
    }
}
