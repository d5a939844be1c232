//! A cache with a single entry, for responses that clients poll.

use std::sync::{Arc, Mutex};

use netd_util::IgnorePoison;

/// The last computed value `V`, with the inputs `I` that it was computed from. Clones share the entry.
#[derive(Clone)]
pub(crate) struct LastAnswer<I, V>(Arc<Mutex<Option<(I, V)>>>);

impl<I, V> Default for LastAnswer<I, V> {
    fn default() -> Self {
        LastAnswer(Arc::default())
    }
}

impl<I, V: Clone> LastAnswer<I, V> {
    /// Returns the cached value if `is_current` accepts its inputs. The callback runs under the lock.
    pub(crate) fn get(&self, is_current: impl FnOnce(&I) -> bool) -> Option<V> {
        let last = self.0.lock().ignore_poison();
        last.as_ref()
            .filter(|(inputs, _)| is_current(inputs))
            .map(|(_, value)| value.clone())
    }

    /// Replaces the entry, and returns `value` for the caller's use.
    pub(crate) fn set(&self, inputs: I, value: V) -> V {
        *self.0.lock().ignore_poison() = Some((inputs, value.clone()));
        value
    }
}
