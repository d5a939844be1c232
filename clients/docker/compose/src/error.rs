//! The error type of this crate.

use std::fmt::Display;

/// Why a file was refused. It is only a message for the user, worded as `docker stack` words it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub(crate) String);

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Prefixes the message with the place where the error occurred.
    pub(crate) fn context(self, context: impl Display) -> Error {
        Error(format!("{context}: {self}"))
    }
}

/// Returns early with an [`Error`]. Takes the arguments of `format!`.
macro_rules! refuse {
    ($($format_args:tt)*) => {
        return Err($crate::error::Error(format!($($format_args)*)))
    };
}
pub(crate) use refuse;
