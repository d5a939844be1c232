//! Keeps one value for as long as its inputs stay the same.

use std::sync::{Arc, Mutex};

use netd_util::IgnorePoison;

#[derive(Clone)]
pub(crate) struct LastAnswer<I, V>(Arc<Mutex<Option<(I, V)>>>);

impl<I, V> Default for LastAnswer<I, V> {
    fn default() -> Self {
        LastAnswer(Arc::default())
    }
}

impl<I, V: Clone> LastAnswer<I, V> {
    pub(crate) fn get(&self, is_current: impl FnOnce(&I) -> bool) -> Option<V> {
        let last = self.0.lock().ignore_poison();
        last.as_ref()
            .filter(|(inputs, _)| is_current(inputs))
            .map(|(_, value)| value.clone())
    }

    pub(crate) fn set(&self, inputs: I, value: V) -> V {
        *self.0.lock().ignore_poison() = Some((inputs, value.clone()));
        value
    }
}
