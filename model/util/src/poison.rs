//! Keeps a lock usable after a thread panicked while holding it.

use std::sync::{LockResult, PoisonError};

/// Extends the results of `Mutex::lock`, `RwLock::read` and the like.
///
/// With `unwrap`, one panic would spread to every later user of the lock. Code that must not see a
/// half-finished update matches on the result instead.
pub trait IgnorePoison<T> {
    /// Returns the guard or value, whether or not an earlier holder of the lock panicked.
    fn ignore_poison(self) -> T;
}

impl<T> IgnorePoison<T> for LockResult<T> {
    fn ignore_poison(self) -> T {
        self.unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::{panic::catch_unwind, sync::Mutex};

    use super::*;

    #[test]
    fn a_poisoned_lock_keeps_its_value() {
        let mutex = Mutex::new(7);
        let _ = catch_unwind(|| {
            let _guard = mutex.lock().ignore_poison();
            panic!("while holding the lock");
        });

        assert!(mutex.is_poisoned());
        assert_eq!(*mutex.lock().ignore_poison(), 7);
    }
}
