//! Records the changes that `stack deploy`, `rollback` and `rm` make, and prints each as it happens.

use model::{
    ApiError,
    api::{DeploymentView, ObjectChange},
};
use netd_swarm::Outcome;
use serde::Serialize;

use crate::{
    CommandResult,
    context::Context,
    output::{Format, stderr},
};

/// The changes so far. `-o json` prints this at the end.
#[derive(Serialize)]
pub(super) struct Report {
    pub(super) stack: String,
    /// The cluster's revision after the last change, which the command waits for.
    pub(super) revision: u64,
    objects: Vec<ObjectChange>,
    warnings: Vec<String>,
    #[serde(skip)]
    quiet: bool,
}

impl Report {
    pub(super) fn new(cx: &Context, stack: &str) -> Self {
        let quiet = cx.out.format == Format::Name;
        Report {
            stack: stack.to_owned(),
            revision: 0,
            objects: Vec::new(),
            warnings: Vec::new(),
            quiet,
        }
    }

    /// Records a change, and prints it.
    pub(super) fn add(&mut self, kind: &str, name: &str, action: &str) {
        if !self.quiet {
            stderr(&format!("{kind} {name} is {action}\n"));
        }
        self.objects.push(ObjectChange::new(kind, name, action));
    }

    /// Records a warning, and prints it.
    pub(super) fn warn(&mut self, warning: String) {
        stderr(&format!("warning: {warning}\n"));
        self.warnings.push(warning);
    }

    /// Records a removal with its warnings, and raises the revision to wait for.
    pub(super) fn add_removal(&mut self, kind: &str, outcome: Outcome) {
        self.revision = self.revision.max(outcome.revision);
        self.add(kind, &outcome.name, "removed");
        for warning in outcome.warnings {
            self.warn(format!("{kind} {}: {warning}", outcome.name));
        }
    }

    /// Records what the leader has done, which is printed already.
    pub(super) fn add_deployment(&mut self, deployment: &DeploymentView) {
        self.revision = deployment.revision;
        let changes = deployment.changes.iter();
        self.objects
            .extend(changes.map(|change| ObjectChange::new(&change.kind, &change.name, &change.action)));
        self.warnings.extend_from_slice(&deployment.warnings);
    }

    pub(super) fn print(&self, cx: &Context, state: &str) -> CommandResult {
        cx.out
            .print_result(&format!("stack {} is {state}", self.stack), &self.stack, self)
    }
}

/// Joins the messages into one error, with the code and hint of the first. Returns `Ok` if there is none.
pub(super) fn combine_errors(errors: Vec<ApiError>) -> CommandResult {
    let joined = errors.into_iter().reduce(|mut all, next| {
        all.message = format!("{}\n{}", all.message, next.message);
        all
    });
    joined.map_or(Ok(()), Err)
}
