//! The answer to a command that the state machine refuses.

use std::fmt::Display;

use model::{ApiError, Code, error::About, settings::SettingError};
use netd_util::text::list_at_most;
use serde::{Deserialize, Serialize};

/// The `reason` and `about` of an [`ApiError`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    reason: String,
    about: About,
}

impl Cause {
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
    pub hint: String,
    /// Snapshots hold it in an extension, since release 0.1 reads the other fields.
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
    fn from(e: SettingError) -> CommandRefusal {
        CommandRefusal::invalid(e.message, e.hint)
    }
}

impl From<CommandRefusal> for ApiError {
    fn from(r: CommandRefusal) -> ApiError {
        let error = ApiError::new(r.code, r.message, r.hint);
        match r.cause {
            Some(cause) => error.because(&cause.reason).about(&cause.about.kind, &cause.about.name),
            None => error,
        }
    }
}

impl From<ApiError> for CommandRefusal {
    fn from(e: ApiError) -> CommandRefusal {
        let cause = e.about.map(|about| Cause {
            reason: e.reason,
            about: *about,
        });
        CommandRefusal {
            cause: cause.map(Box::new),
            ..CommandRefusal::new(e.code, e.message, e.hint)
        }
    }
}

/// At most ten of `all`, and how many more there are.
pub(crate) fn listed(all: Vec<String>) -> String {
    const SHOWN: usize = 10;
    if all.is_empty() {
        return "none".into();
    }
    list_at_most(all, SHOWN)
}
