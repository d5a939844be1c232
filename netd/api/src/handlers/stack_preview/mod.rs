//! Handles `POST /v1/stacks/NAME/preview`.
//!
//! `dry_run` makes the deployment's requests on a copy of the state, and `effects` and `data` compare the result
//! with the present state.
//!
//! # Where a check belongs
//!
//! A check that can refuse the creation or update of a service must also run before a deployment's first change.
//! Otherwise it would refuse only after `--prune` has removed something. A check that needs only the log belongs in the
//! state machine or in `admission`, and the preview then has it too. A check that asks the nodes belongs in one of
//! these routes below `POST /v1/services/NAME/`:
//!
//! - `preflight` gets the whole service before any write. It checks volumes, the nodes that `stay` needs, and that
//!   no port opens before its files. It also returns the guards that the service inherits.
//! - `check` gets the service once its networks and secrets exist, and so not in a dry run. It checks images, binds,
//!   the hosts' ports and the routes' secrets.
//! - `file-waits` gets a service that `pre_start` would stop, and tells whether a rule for data would hold its update.
//!
//! # What a preview cannot see
//!
//! The request has the content only of those secrets that routes read, so a fault in a new template shows only when
//! netctl creates its secret or config, or stores its service. No task runs in the copy, and no rollout ends there. So
//! a service that stays cannot pass a fixed address of its tasks to another service in one deployment. The real request
//! would race with the node that returns the address.

mod data;
mod dry_run;
mod effects;

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::{Path, State};
use model::{
    ApiError, Code, Intent, Name, STACK_LABEL,
    api::{StackChange, StackPreview, StackStep},
};
use netd_deployments::conflicts;

use self::dry_run::{DryRun, name_refused_object};
use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
    },
};

/// Describes what a deployment would lead to, or fails where one of its requests would. Nothing is stored.
pub(crate) async fn preview(
    State(daemon): State<ApiState>,
    Path(stack): Path<String>,
    Body(change): Body<StackChange>,
) -> Result<Answer<StackPreview>, Fail> {
    let member = daemon.cluster()?;
    let mut dry_run = DryRun::begin(&member).await?;
    let before = dry_run.intent();

    // This comes first, because its refusals say what to change in the file. Those of a single request may not.
    check_steps(&before, &stack, &change)?;
    let warnings = dry_run.run(change).await?;

    Ok(Answer(effects::describe(&before, &dry_run.intent(), warnings)))
}

/// Checks that the steps stay within the stack, and that their result has no conflict.
fn check_steps(before: &Intent, stack: &str, change: &StackChange) -> Result<(), ApiError> {
    let mut written = BTreeMap::new();
    let mut pruned = Vec::new();
    for step in &change.steps {
        match step {
            StackStep::Store { name, spec, .. } => {
                written.insert(name.clone(), (**spec).clone());
            }
            StackStep::Prune(name) => pruned.push(name),
            StackStep::RunJob { .. } => {}
        }
    }
    for name in written.keys().chain(pruned.iter().copied()) {
        check_is_of_stack(before, stack, name)?;
    }

    let names = BTreeSet::from_iter(written.keys().cloned());
    for (name, spec) in &mut written {
        let stored = before.services.get(name).map(|service| &service.spec);
        conflicts::complete_spec(spec, stored, |other| {
            names.contains(other) || before.services.contains_key(other)
        })
        .map_err(|error| name_refused_object("service", name, error))?;
    }
    conflicts::check_result(before, &Vec::from_iter(&written), &pruned)
}

fn check_is_of_stack(intent: &Intent, stack: &str, name: &Name) -> Result<(), ApiError> {
    match intent.services.get(name) {
        Some(service) if service.spec.labels.get(STACK_LABEL).map(String::as_str) != Some(stack) => Err(ApiError::new(
            Code::Conflict,
            format!("service {name} already exists, and is not part of stack {stack}"),
            format!("netctl service inspect {name}"),
        )),
        _ => Ok(()),
    }
}
