//! Remembers what a pass has written to the kernel, so that the next one need not read or write it again.
//!
//! Other programs can change the kernel too, so a memory must expire. The loop requests a [`Recheck`] of some depth, and
//! each [`KernelCache`] has named at its creation the depths that end it. Nobody needs a list of the caches.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use kernel::Extent;

/// An occasion to compare a part of the kernel again. docs/design/passes.md has the intervals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recheck {
    /// For cheap objects whose changes raise no event: reserved ports, and WireGuard.
    Routine,
    /// For the objects of the host, after an event or a failed pass. Implies `Routine`.
    Resync,
    /// For the objects in tasks that have raised no event. Implies `Resync`.
    FullResync,
    /// For the large tables that only netd writes: BPF maps, and IPVS with its rules.
    Reread,
}

/// Counts the requests for each [`Recheck`]. Clones share their counts.
#[derive(Clone, Default)]
pub(crate) struct Rechecks(Arc<[AtomicU64; 4]>);

impl Rechecks {
    /// Ends all caches that expire at `recheck`, or at one that it implies.
    pub(crate) fn request(&self, recheck: Recheck) {
        self.0[recheck as usize].fetch_add(1, Ordering::Relaxed);
        match recheck {
            Recheck::FullResync => self.request(Recheck::Resync),
            Recheck::Resync => self.request(Recheck::Routine),
            Recheck::Routine | Recheck::Reread => {}
        }
    }

    /// Returns an empty cache whose value expires at each of these `rechecks`.
    pub(crate) fn new_cache<T>(&self, rechecks: &'static [Recheck]) -> KernelCache<T> {
        KernelCache {
            state: State::Unknown,
            expiry: self.new_expiry(rechecks),
        }
    }

    /// Returns a notice of these `rechecks`, for a handle of `kernel` that has its own copy of the kernel's state.
    pub(crate) fn new_expiry(&self, rechecks: &'static [Recheck]) -> Expiry {
        Expiry {
            counts: self.clone(),
            rechecks,
            renewed_at: Some(self.count(rechecks)),
        }
    }

    fn count(&self, rechecks: &[Recheck]) -> u64 {
        let counts = rechecks.iter().map(|recheck| &self.0[*recheck as usize]);
        counts.map(|count| count.load(Ordering::Relaxed)).sum()
    }
}

/// Tells whether one of some rechecks has been requested since it was last renewed.
pub(crate) struct Expiry {
    counts: Rechecks,
    rechecks: &'static [Recheck],
    /// The number of requests at the last renewal. `None` after [`KernelCache::expire`].
    renewed_at: Option<u64>,
}

impl Expiry {
    /// Returns whether a recheck is due. The caller must then do it, since the next call returns `false`.
    pub(crate) fn take_due(&mut self) -> bool {
        let is_due = self.is_due();
        self.renew();
        is_due
    }

    fn is_due(&self) -> bool {
        self.renewed_at != Some(self.counts.count(self.rechecks))
    }

    fn renew(&mut self) {
        self.renewed_at = Some(self.counts.count(self.rechecks));
    }
}

/// What netd knows about one part of the kernel. `T` describes that part, or is the input from which it was written.
pub(crate) struct KernelCache<T> {
    state: State<T>,
    expiry: Expiry,
}

/// The result of the last write. In any state, the cache may also have *expired*: it then no longer vouches
/// for the kernel, and only the methods with `last` in their name return its value.
enum State<T> {
    /// Nothing was written since netd started, or the last write has failed.
    Unknown,
    /// A write that only adds has handled the value. The kernel may hold other objects too, or older forms of the wanted
    /// ones, so nothing may build on the value.
    AddOnly(T),
    /// The kernel has exactly the value.
    Applied(T),
}

/// A cache that no recheck ends.
impl<T> Default for KernelCache<T> {
    fn default() -> Self {
        Rechecks::default().new_cache(&[])
    }
}

impl<T> KernelCache<T> {
    /// Records a successful write of `value`, or a reading of it with [`Extent::All`].
    pub(crate) fn store(&mut self, value: T, extent: Extent) {
        self.state = match extent {
            Extent::All => State::Applied(value),
            Extent::Additions => State::AddOnly(value),
        };
        self.expiry.renew();
    }

    /// The value, if the kernel is known to have exactly that.
    pub(crate) fn applied(&self) -> Option<&T> {
        self.last_applied().filter(|_| !self.expiry.is_due())
    }

    /// Like [`Self::applied`]. The caller must make the same change in the kernel, or else [`Self::clear`] the cache.
    pub(crate) fn applied_mut(&mut self) -> Option<&mut T> {
        match &mut self.state {
            State::Applied(value) if !self.expiry.is_due() => Some(value),
            _ => None,
        }
    }

    /// Takes [`Self::applied`] as the base of an incremental write. If that fails, the state stays unknown.
    ///
    /// An expired value is not returned, and stays in the cache.
    pub(crate) fn take(&mut self) -> Option<T> {
        if self.expiry.is_due() {
            None
        } else {
            self.take_last_applied()
        }
    }

    /// The value that the kernel had after the last write, even if it has expired since.
    pub(crate) fn last_applied(&self) -> Option<&T> {
        match &self.state {
            State::Applied(value) => Some(value),
            State::Unknown | State::AddOnly(_) => None,
        }
    }

    /// Takes [`Self::last_applied`], and leaves the state unknown.
    pub(crate) fn take_last_applied(&mut self) -> Option<T> {
        match std::mem::replace(&mut self.state, State::Unknown) {
            State::Applied(value) => Some(value),
            State::Unknown | State::AddOnly(_) => None,
        }
    }

    /// The value of the last write of any extent, even if it has expired since.
    pub(crate) fn last_stored(&self) -> Option<&T> {
        match &self.state {
            State::Applied(value) | State::AddOnly(value) => Some(value),
            State::Unknown => None,
        }
    }

    /// Ends the trust in the value, as a recheck does.
    pub(crate) fn expire(&mut self) {
        self.expiry.renewed_at = None;
    }

    /// Forgets the value.
    pub(crate) fn clear(&mut self) {
        self.state = State::Unknown;
    }
}

impl<T: PartialEq> KernelCache<T> {
    /// Whether a write of `wanted` with this `extent` is known to change nothing.
    pub(crate) fn holds(&self, wanted: &T, extent: Extent) -> bool {
        let value = match extent {
            Extent::All => self.last_applied(),
            Extent::Additions => self.last_stored(),
        };
        !self.expiry.is_due() && value == Some(wanted)
    }

    /// Calls `write` unless the cache [holds](Self::holds) `wanted`. Returns the number of writes, as `write` does.
    pub(crate) fn ensure<E>(
        &mut self,
        wanted: T,
        extent: Extent,
        write: impl FnOnce(&T) -> Result<u64, E>,
    ) -> Result<u64, E> {
        if self.holds(&wanted, extent) {
            return Ok(0);
        }

        self.clear();
        let writes = write(&wanted)?;
        self.store(wanted, extent);
        Ok(writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the cache has called for a write.
    fn needs_write(cache: &mut KernelCache<u8>, wanted: u8, extent: Extent) -> bool {
        cache.ensure(wanted, extent, |_| Ok::<_, ()>(1)) == Ok(1)
    }

    #[test]
    fn a_value_expires_at_its_own_recheck_and_at_those_that_imply_it() {
        use Recheck::*;
        let table: [(&[Recheck], &[Recheck]); 6] = [
            (&[], &[]),
            (&[Routine], &[Routine, Resync, FullResync]),
            (&[Resync], &[Resync, FullResync]),
            (&[FullResync], &[FullResync]),
            (&[Reread], &[Reread]),
            (&[Resync, Reread], &[Resync, FullResync, Reread]),
        ];
        for (named, ending) in table {
            let rechecks = Rechecks::default();
            let mut cache = rechecks.new_cache(named);
            let mut expiry = rechecks.new_expiry(named);
            assert!(needs_write(&mut cache, 1, Extent::All) && !expiry.take_due());

            for recheck in [Routine, Resync, FullResync, Reread] {
                rechecks.request(recheck);
                let has_expired = ending.contains(&recheck);
                assert_eq!(cache.applied().is_none(), has_expired, "{named:?}, {recheck:?}");
                assert_eq!(cache.last_applied(), Some(&1));
                assert_eq!(needs_write(&mut cache, 1, Extent::All), has_expired);
                assert_eq!([expiry.take_due(), expiry.take_due()], [has_expired, false]);
            }
        }
    }

    #[test]
    fn additions_are_not_repeated_and_nothing_builds_on_them() {
        let mut cache = KernelCache::default();
        assert!(needs_write(&mut cache, 1, Extent::Additions));
        assert!(!needs_write(&mut cache, 1, Extent::Additions));
        assert_eq!([cache.applied(), cache.last_applied()], [None, None]);
        assert_eq!(cache.last_stored(), Some(&1));

        assert!(needs_write(&mut cache, 1, Extent::All));
        assert!(!needs_write(&mut cache, 1, Extent::Additions));
        assert!(needs_write(&mut cache, 2, Extent::Additions));
        assert_eq!(cache.take(), None);
    }

    #[test]
    fn a_failed_write_leaves_the_state_unknown() {
        let mut cache = KernelCache::default();
        cache.store(1, Extent::All);
        assert_eq!(cache.ensure(2, Extent::All, |_| Err("refused")), Err("refused"));
        assert_eq!(cache.last_stored(), None);
        assert!(needs_write(&mut cache, 1, Extent::All));
    }

    #[test]
    fn an_expired_value_is_no_base_for_an_incremental_write() {
        let mut cache = KernelCache::default();
        cache.store(1, Extent::All);
        cache.expire();
        assert_eq!(cache.applied_mut(), None);
        assert_eq!(cache.take(), None);
        assert_eq!(cache.take_last_applied(), Some(1));

        cache.store(2, Extent::All);
        assert_eq!([cache.take(), cache.take()], [Some(2), None]);
    }
}
