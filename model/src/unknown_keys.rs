//! Keys of a service's specification that a later release has added.
//!
//! netd must refuse them, and a client must send them back unchanged. Both read the same type, deep inside other types,
//! and serde passes no context down. So the reader's thread holds the choice.

use std::{cell::Cell, collections::BTreeMap};

pub(crate) type UnknownKeys = BTreeMap<String, serde_json::Value>;

thread_local!(static KEPT: Cell<bool> = const { Cell::new(false) });

/// Runs `decode`. Each [`ServiceSpec`](crate::ServiceSpec) that it reads from JSON keeps the keys that this release
/// does not know, and writes them again. Elsewhere such a key is an error. `netd-client` reads all answers this way.
pub fn keeping_unknown_keys<T>(decode: impl FnOnce() -> T) -> T {
    struct Restore(bool);

    impl Drop for Restore {
        fn drop(&mut self) {
            KEPT.set(self.0);
        }
    }

    let _restore = Restore(KEPT.replace(true));
    decode()
}

pub(crate) fn are_kept() -> bool {
    KEPT.get()
}
