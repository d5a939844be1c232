//! The changes that a command has made to a stack.

use std::fmt::Display;

use model::ApiError;
use netd_swarm::Outcome;
use serde::Serialize;

use crate::{
    Run,
    context::Context,
    output::{Format, stderr},
};

/// The answer for `-o json`.
#[derive(Serialize)]
pub(super) struct Report {
    pub(super) stack: String,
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

    pub(super) fn created(&self, kind: &str, name: &str) -> bool {
        self.objects
            .iter()
            .any(|object| (object.kind, object.name.as_str(), object.action) == (kind, name, "created"))
    }

    pub(super) fn print(&self, cx: &Context, state: &str) -> Run {
        cx.out
            .done(&format!("stack {} is {state}", self.stack), &self.stack, self)
    }
}

/// Puts the object's name in front of an error.
pub(super) fn about<E: Into<ApiError>>(kind: &str, name: impl Display) -> impl FnOnce(E) -> ApiError {
    move |error| {
        let mut error = error.into();
        error.message = format!("{kind} {name}: {}", error.message);
        error
    }
}

/// Fails with all messages, and the code and hint of the first.
pub(super) fn fail_with(errors: Vec<ApiError>) -> Run {
    let joined = errors.into_iter().reduce(|mut all, next| {
        all.message = format!("{}\n{}", all.message, next.message);
        all
    });
    joined.map_or(Ok(()), Err)
}
