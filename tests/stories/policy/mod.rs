//! Who may talk to whom. The steps share one cluster, and each begins without rules and modes.

mod changes;
mod explanations;
mod matrix;
mod scene;
mod starts;
mod stopped_node;
mod strict;

use anyhow::{Context, Result};
use lab::Lab;

use scene::Scene;

type Step = fn(&Scene<'_>) -> Result<()>;

const STEPS: &[(&str, Step)] = &[
    ("the matrix", matrix::equals_its_table),
    ("enforce under load", changes::enforce_breaks_nothing_allowed),
    ("a removed rule", changes::a_removed_rule_cuts_its_connections),
    ("a killed netd", changes::the_verdicts_outlive_netd),
    ("audit, learn, enforce", explanations::learnt_rules_suffice),
    ("a denial", explanations::a_denial_explains_itself),
    ("a reused address", starts::an_address_brings_no_rights),
    ("jobs", starts::the_first_packet_is_judged_rightly),
    ("encryption", matrix::holds_inside_wireguard),
];

pub(crate) fn all_steps(lab: &Lab) -> Result<()> {
    let scene = Scene::new(lab)?;
    for (name, step) in STEPS {
        println!("step: {name}");
        step(&scene)
            .and_then(|()| scene.clear())
            .with_context(|| format!("in the step {name:?}"))?;
    }
    Ok(())
}

#[test]
fn the_kernel_enforces_the_rules() {
    tests::in_lab("policy", 2, all_steps);
}

pub(crate) fn sctp_steps(lab: &Lab) -> Result<()> {
    matrix::holds_for_sctp(&Scene::new(lab)?)
}

#[test]
fn the_rules_hold_for_sctp() {
    tests::in_lab("policy-sctp", 2, sctp_steps);
}
