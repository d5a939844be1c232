//! The error type of this crate.

use std::fmt::Display;

/// Why a file was refused. The message is worded as `docker stack` words it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub(crate) message: String,
    is_unusable_input: bool,
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub(crate) fn new(message: String) -> Error {
        Error {
            message,
            is_unusable_input: false,
        }
    }

    /// Whether a file is unreadable or no YAML mapping, or the stack's name is invalid. Reading the file by
    /// Compose's rules would not help then.
    pub fn is_unusable_input(&self) -> bool {
        self.is_unusable_input
    }

    /// An error for which [`Error::is_unusable_input`] holds.
    pub(crate) fn unusable_input(message: impl Display) -> Error {
        Error {
            message: message.to_string(),
            is_unusable_input: true,
        }
    }

    /// Prefixes the message with the place where the error occurred.
    pub(crate) fn context(self, context: impl Display) -> Error {
        Error::new(format!("{context}: {self}"))
    }
}

/// Returns early with an [`Error`]. Takes the arguments of `format!`.
macro_rules! refuse {
    ($($format_args:tt)*) => {
        return Err($crate::error::Error::new(format!($($format_args)*)))
    };
}
pub(crate) use refuse;
