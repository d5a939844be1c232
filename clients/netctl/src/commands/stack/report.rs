//! Records the changes that `stack deploy` and `stack rm` make, and prints each as it happens.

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
    action: &'static str,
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

    pub(super) fn add(&mut self, kind: &'static str, name: String, action: &'static str, warnings: &[String]) {
        if !self.quiet {
            stderr(&format!("{kind} {name} is {action}\n"));
        }
        for warning in warnings {
            stderr(&format!("warning: {kind} {name}: {warning}\n"));
            self.warnings.push(format!("{kind} {name}: {warning}"));
        }
        self.objects.push(Object { kind, name, action });
    }

    pub(super) fn add_outcome(&mut self, kind: &'static str, action: &'static str, outcome: Outcome) {
        self.revision = self.revision.max(outcome.revision);
        self.add(kind, outcome.name, action, &outcome.warnings);
    }

    /// Whether this command has created the object.
    pub(super) fn created(&self, kind: &str, name: &str) -> bool {
        self.objects
            .iter()
            .any(|object| (object.kind, object.name.as_str(), object.action) == (kind, name, "created"))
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
