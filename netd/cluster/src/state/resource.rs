//! Objects that only managers hold, such as secrets and configs. Snapshots and repeated requests treat all kinds alike.

use serde::{Serialize, de::DeserializeOwned};

use super::Command;

/// All objects of one kind, listed in `State::resources` and `State::resources_mut`. New kinds go into `model::fields`.
pub(super) trait Resource: Stored {
    /// Names its extension of the snapshot. Never change it.
    fn tag(&self) -> &'static str;

    /// Whether the objects already are as a refused command asks.
    fn satisfies(&self, command: &Command) -> bool;
}

/// The body of a snapshot's extension.
pub(super) trait Stored {
    /// See [`encode`].
    fn encode(&self) -> postcard::Result<Option<Vec<u8>>>;

    fn decode(&mut self, body: &[u8]) -> postcard::Result<()>;
}

impl<T: Serialize + DeserializeOwned + Default + PartialEq> Stored for T {
    fn encode(&self) -> postcard::Result<Option<Vec<u8>>> {
        encode(self)
    }

    fn decode(&mut self, body: &[u8]) -> postcard::Result<()> {
        *self = postcard::from_bytes(body)?;
        Ok(())
    }
}

/// Returns `None` for a value at its default.
pub(super) fn encode<T: Serialize + Default + PartialEq>(value: &T) -> postcard::Result<Option<Vec<u8>>> {
    (*value != T::default())
        .then(|| postcard::to_extend(value, Vec::new()))
        .transpose()
}
