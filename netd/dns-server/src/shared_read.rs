//! Lets a burst of queries share the result of one costly read, without giving any of them an outdated one.

use std::{sync::Mutex, time::Instant};

use netd_util::IgnorePoison;

/// The last result, and when its read began.
#[derive(Default)]
pub(super) struct SharedRead<T>(Mutex<Option<(Instant, T)>>);

impl<T: Clone> SharedRead<T> {
    /// Returns the result of a read that began after `asked_at`. Blocks while another thread reads.
    pub(super) fn read_after<E>(&self, asked_at: Instant, read: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let mut last = self.0.lock().ignore_poison();
        if let Some((began, value)) = &*last
            && *began > asked_at
        {
            return Ok(value.clone());
        }

        let began = Instant::now();
        let value = read()?;
        *last = Some((began, value.clone()));
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_those_who_asked_before_a_read_share_it() {
        let shared = SharedRead::default();
        let burst = Instant::now() - Duration::from_millis(1);
        assert_eq!(shared.read_after(burst, || Err(())), Err(()));
        assert_eq!(shared.read_after::<()>(burst, || Ok(1)), Ok(1));
        assert_eq!(shared.read_after::<()>(burst, || Ok(2)), Ok(1));
        assert_eq!(shared.read_after::<()>(Instant::now(), || Ok(3)), Ok(3));
    }
}
