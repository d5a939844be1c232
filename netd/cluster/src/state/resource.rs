//! The interface of collections that only managers hold, such as secrets and configs.
//!
//! They are not part of the intent that all nodes receive. Each is stored as an *extension*, a tagged section after
//! the main body of a snapshot. [`Resource`] lets snapshots and the handling of repeated requests treat them alike.

use serde::{Serialize, de::DeserializeOwned};

use super::Command;
use crate::stored::codec::encode_extension;

/// All objects of one kind, listed in `State::resources` and `State::resources_mut`. New kinds go into `model::fields`.
pub(super) trait Resource: Stored {
    /// The tag of the collection's extension. It is stored, so it must never change.
    fn tag(&self) -> &'static str;

    /// Whether the objects already are as a refused command asks, as after a repeated creation or removal.
    fn satisfies(&self, command: &Command) -> bool;
}

/// Encodes a value as the body of an extension. Unlike serde's traits, it can be used as a trait object.
pub(super) trait Stored {
    /// See [`encode_extension`].
    fn encode(&self) -> postcard::Result<Option<Vec<u8>>>;

    /// Replaces `self` by the decoded value.
    fn decode(&mut self, body: &[u8]) -> postcard::Result<()>;
}

impl<T: Serialize + DeserializeOwned + Default + PartialEq> Stored for T {
    fn encode(&self) -> postcard::Result<Option<Vec<u8>>> {
        encode_extension(self)
    }

    fn decode(&mut self, body: &[u8]) -> postcard::Result<()> {
        *self = postcard::from_bytes(body)?;
        Ok(())
    }
}
