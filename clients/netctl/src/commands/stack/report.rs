//! Records the changes that `stack deploy`, `rollback` and `rm` make, and prints each as it happens.

use std::fmt::Display;

use model::ApiError;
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
    objects: Vec<Object>,
    warnings: Vec<String>,
    #[serde(skip)]
    quiet: bool,
}

#[derive(Serialize)]
struct Object {
    kind: &'static str,
    name: String,
    action: Action,
}

/// What a command has done to an object.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "&'static str")]
pub(super) enum Action {
    Created,
    Updated,
    /// The service keeps its spec, but tasks that had ended run again.
    PartlyRestarted,
    Unchanged,
    Removed,
}

impl From<Action> for &'static str {
    fn from(action: Action) -> Self {
        match action {
            Action::Created => "created",
            Action::Updated => "updated",
            Action::PartlyRestarted => "partly restarted",
            Action::Unchanged => "unchanged",
            Action::Removed => "removed",
        }
    }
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

    /// Records a change, and prints it with its warnings.
    pub(super) fn add(&mut self, kind: &'static str, name: String, action: Action, warnings: &[String]) {
        if !self.quiet {
            let action: &str = action.into();
            stderr(&format!("{kind} {name} is {action}\n"));
        }
        for warning in warnings {
            self.warn(format!("{kind} {name}: {warning}"));
        }
        self.objects.push(Object { kind, name, action });
    }

    /// Records a warning, and prints it.
    pub(super) fn warn(&mut self, warning: String) {
        stderr(&format!("warning: {warning}\n"));
        self.warnings.push(warning);
    }

    /// Like [`Self::add`], and also raises the revision to wait for.
    pub(super) fn add_outcome(&mut self, kind: &'static str, action: Action, outcome: Outcome) {
        self.revision = self.revision.max(outcome.revision);
        self.add(kind, outcome.name, action, &outcome.warnings);
    }

    /// Whether any of the objects so far has changed.
    pub(super) fn lists_changes(&self) -> bool {
        self.objects.iter().any(|object| object.action != Action::Unchanged)
    }

    /// Whether this command has created the object.
    pub(super) fn has_created(&self, kind: &str, name: &str) -> bool {
        self.objects
            .iter()
            .any(|object| object.action == Action::Created && object.kind == kind && object.name == name)
    }

    pub(super) fn print(&self, cx: &Context, state: &str) -> CommandResult {
        cx.out
            .print_result(&format!("stack {} is {state}", self.stack), &self.stack, self)
    }
}

/// Returns a function for `map_err` that puts `KIND NAME: ` in front of an error's message.
pub(super) fn with_object_name<E: Into<ApiError>>(kind: &str, name: impl Display) -> impl FnOnce(E) -> ApiError {
    move |error| {
        let mut error = error.into();
        error.message = format!("{kind} {name}: {}", error.message);
        error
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
