//! Why a stack file is refused.

use std::fmt::Display;

/// A refusal, in the words of `docker stack`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub(crate) String);

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub(crate) fn within(self, context: impl Display) -> Error {
        Error(format!("{context}: {self}"))
    }
}

macro_rules! refuse {
    ($($words:tt)*) => {
        return Err($crate::error::Error(format!($($words)*)))
    };
}
pub(crate) use refuse;
