//! The error of a command that the state machine refuses.
//!
//! A [`CommandRefusal`] carries the same information as the [`ApiError`] that the user gets. It is a type of its own
//! because refusals are remembered for retried requests, and so are part of snapshots.

use std::fmt::Display;

use model::{ApiError, Code, error::About, settings::SettingError};
use netd_util::text::list_at_most;
use serde::{Deserialize, Serialize};

/// The machine-readable part of a refusal: the `reason` and `about` of an [`ApiError`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    reason: String,
    about: About,
}

impl Cause {
    /// Creates a cause from a `reason` such as `in_use`, and the `kind` and `name` of the object that it concerns.
    pub fn new(reason: &str, kind: &str, name: impl Display) -> Cause {
        Cause {
            reason: reason.to_owned(),
            about: About {
                kind: kind.to_owned(),
                name: name.to_string(),
            },
        }
    }
}

/// Why a command was refused. It had no effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{}", model::hint::inline(message, hint))]
pub struct CommandRefusal {
    pub code: Code,
    pub message: String,
    /// What the user can do about it, often a command.
    pub hint: String,
    /// Snapshots store this separately, since the encoding of a refusal cannot grow.
    #[serde(skip)]
    pub(super) cause: Option<Box<Cause>>,
}

impl CommandRefusal {
    pub fn new(code: Code, message: impl Into<String>, hint: impl Into<String>) -> CommandRefusal {
        CommandRefusal {
            code,
            message: message.into(),
            hint: hint.into(),
            cause: None,
        }
    }

    pub(crate) fn invalid(message: impl Into<String>, hint: impl Into<String>) -> CommandRefusal {
        CommandRefusal::new(Code::Invalid, message, hint)
    }

    /// Refuses a command that is well-formed, but does not fit the current state.
    pub fn conflict(cause: Cause, message: impl Into<String>, hint: impl Into<String>) -> CommandRefusal {
        CommandRefusal {
            cause: Some(Box::new(cause)),
            ..CommandRefusal::new(Code::Conflict, message, hint)
        }
    }

    pub(crate) fn not_found(message: impl Into<String>, hint: impl Into<String>) -> CommandRefusal {
        CommandRefusal::new(Code::NotFound, message, hint)
    }
}

impl From<SettingError> for CommandRefusal {
    fn from(error: SettingError) -> CommandRefusal {
        CommandRefusal::invalid(error.message, error.hint)
    }
}

impl From<CommandRefusal> for ApiError {
    fn from(refusal: CommandRefusal) -> ApiError {
        let error = ApiError::new(refusal.code, refusal.message, refusal.hint);
        match refusal.cause {
            Some(cause) => error.because(&cause.reason).about(&cause.about.kind, &cause.about.name),
            None => error,
        }
    }
}

impl From<ApiError> for CommandRefusal {
    fn from(error: ApiError) -> CommandRefusal {
        let cause = error.about.map(|about| Cause {
            reason: error.reason,
            about: *about,
        });
        CommandRefusal {
            cause: cause.map(Box::new),
            ..CommandRefusal::new(error.code, error.message, error.hint)
        }
    }
}

/// Formats a list for a message: the first ten `items` and the number of the others, or `none`.
pub(crate) fn listed(items: Vec<String>) -> String {
    const SHOWN: usize = 10;
    if items.is_empty() {
        return "none".into();
    }
    list_at_most(items, SHOWN)
}
