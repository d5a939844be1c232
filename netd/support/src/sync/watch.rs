//! A watch channel that never runs a caller's code under the lock that readers take.
//!
//! The methods have the names of `tokio::sync::watch`, and differ in three ways:
//!
//! - A reader gets a [`Snapshot`], not a lock guard. It may keep the snapshot for any time, and use the channel meanwhile.
//! - The predicate of [`Receiver::wait_for`] runs on a snapshot, and may read or write any channel.
//! - An update edits a copy of the value, so a large value should be cheap to clone. The update may read any channel.
//!   It must not write to one, and panics if it does.
//!
//! `clippy.toml` forbids the locking methods of tokio's channel everywhere else.

use std::{
    fmt,
    ops::Deref,
    sync::{Arc, Mutex},
};

use netd_util::IgnorePoison;
use tokio::sync::watch as tokio_watch;
pub use tokio::sync::watch::error;

use crate::sync::without_reentry;

pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

/// The value that a channel had at one moment. Later updates do not change it.
///
/// It does not implement `Clone`, so that `snapshot.clone()` clones the value.
pub struct Snapshot<T>(Arc<T>);

impl<T> Deref for Snapshot<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: fmt::Debug> fmt::Debug for Snapshot<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[derive(Debug)]
pub struct Sender<T> {
    channel: tokio_watch::Sender<Arc<T>>,
    /// Held from the copy of the value until its replacement, so that no update is lost. Readers never take it.
    writer: Arc<Mutex<()>>,
}

impl<T> Sender<T> {
    pub fn new(value: T) -> Self {
        Sender {
            channel: tokio_watch::Sender::new(Arc::new(value)),
            writer: Arc::default(),
        }
    }

    /// Returns a receiver that counts the current value as seen.
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver(self.channel.subscribe())
    }

    pub fn receiver_count(&self) -> usize {
        self.channel.receiver_count()
    }

    /// Waits until all receivers are dropped.
    pub async fn closed(&self) {
        self.channel.closed().await;
    }

    #[expect(clippy::disallowed_methods, reason = "the lock is held only to clone an Arc")]
    pub fn borrow(&self) -> Snapshot<T> {
        Snapshot(Arc::clone(&self.channel.borrow()))
    }

    /// Runs `write` while no other thread writes to this channel.
    ///
    /// All channels share one name here. Two threads that each wrote to the other's channel from within an update
    /// would deadlock just as one thread does with a single channel.
    #[track_caller]
    fn as_only_writer<R>(&self, write: impl FnOnce() -> R) -> R {
        without_reentry("a watch channel's update", || {
            let _writer = self.writer.lock().ignore_poison();
            write()
        })
    }

    /// Returns the previous value, so that its destructor can run after all locks are released.
    #[expect(clippy::disallowed_methods, reason = "the lock is held only to swap two Arcs")]
    fn store(&self, value: T, notify: bool) -> Arc<T> {
        let mut swapped = Arc::new(value);
        self.channel.send_if_modified(|current| {
            std::mem::swap(current, &mut swapped);
            notify
        });
        swapped
    }
}

impl<T: Clone> Sender<T> {
    /// Stores `value`, notifies the receivers, and returns the previous value.
    #[track_caller]
    pub fn send_replace(&self, value: T) -> T {
        let previous = self.as_only_writer(|| self.store(value, true));
        Arc::unwrap_or_clone(previous)
    }

    /// Stores a copy of the value that `modify` has edited, and notifies the receivers.
    #[track_caller]
    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.send_if_modified(|value| {
            modify(value);
            true
        });
    }

    /// Like [`Sender::send_modify`], but notifies only if `modify` returns `true`. The edit is stored in either case.
    #[track_caller]
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let (notified, _previous) = self.as_only_writer(|| {
            let mut value = T::clone(&self.borrow());
            let notify = modify(&mut value);
            (notify, self.store(value, notify))
        });
        notified
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Sender {
            channel: self.channel.clone(),
            writer: Arc::clone(&self.writer),
        }
    }
}

impl<T: Default> Default for Sender<T> {
    fn default() -> Self {
        Sender::new(T::default())
    }
}

#[derive(Debug)]
pub struct Receiver<T>(tokio_watch::Receiver<Arc<T>>);

impl<T> Receiver<T> {
    /// Returns the current value without marking it as seen.
    #[expect(clippy::disallowed_methods, reason = "the lock is held only to clone an Arc")]
    pub fn borrow(&self) -> Snapshot<T> {
        Snapshot(Arc::clone(&self.0.borrow()))
    }

    /// Returns the current value, and marks it as seen.
    #[expect(clippy::disallowed_methods, reason = "the lock is held only to clone an Arc")]
    pub fn borrow_and_update(&mut self) -> Snapshot<T> {
        Snapshot(Arc::clone(&self.0.borrow_and_update()))
    }

    /// Waits for a value that is not marked as seen, and marks it. Fails if there is none and all senders are dropped.
    pub async fn changed(&mut self) -> Result<(), error::RecvError> {
        self.0.changed().await
    }

    /// Fails if all senders are dropped.
    pub fn has_changed(&self) -> Result<bool, error::RecvError> {
        self.0.has_changed()
    }

    pub fn mark_changed(&mut self) {
        self.0.mark_changed();
    }

    pub fn mark_unchanged(&mut self) {
        self.0.mark_unchanged();
    }

    /// Returns the first value that satisfies `is_wanted`, beginning with the current one. Fails if all senders are
    /// dropped and the last value does not satisfy it.
    pub async fn wait_for(&mut self, mut is_wanted: impl FnMut(&T) -> bool) -> Result<Snapshot<T>, error::RecvError> {
        loop {
            let value = self.borrow_and_update();
            if is_wanted(&value) {
                return Ok(value);
            }

            // A long wait must not keep an outdated value alive.
            drop(value);
            self.changed().await?;
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Receiver(self.0.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread, time::Duration};

    use super::*;

    /// With tokio's channel, the writer waits for the predicate's read lock, and the second read waits for the writer.
    #[tokio::test]
    async fn a_predicate_may_read_its_channel_after_a_writer_has_arrived() {
        let (sender, mut receiver) = channel(0);
        let reads_again = |_: &u32| {
            let (written, wait) = mpsc::channel();
            let writer = sender.clone();
            thread::spawn(move || written.send(writer.send_replace(1)));
            wait.recv_timeout(Duration::from_secs(10))
                .expect("the predicate blocks the writer");
            *sender.borrow() == 1
        };
        assert_eq!(*receiver.wait_for(reads_again).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn a_predicate_may_write_to_its_channel() {
        let (sender, mut receiver) = channel(0);
        let counts_up = |count: &u32| {
            sender.send_replace(count + 1);
            *count == 3
        };
        assert_eq!(*receiver.wait_for(counts_up).await.unwrap(), 3);
    }

    #[tokio::test]
    async fn a_wait_sees_the_last_value_of_a_closed_channel() {
        let (sender, mut receiver) = channel(0);
        sender.send_replace(1);
        drop(sender);
        assert!(receiver.wait_for(|value| *value == 1).await.is_ok());
        assert!(receiver.wait_for(|value| *value == 2).await.is_err());
    }

    #[test]
    fn a_snapshot_blocks_no_writer_and_keeps_its_value() {
        let (sender, receiver) = channel(1);
        let before = receiver.borrow();
        sender.send_modify(|value| *value += *receiver.borrow());
        assert_eq!((*before, *receiver.borrow()), (1, 2));
    }

    #[test]
    fn a_silent_update_is_stored() {
        let (sender, receiver) = channel(0);
        let notified = sender.send_if_modified(|value| {
            *value = 1;
            false
        });
        assert!(!notified && !receiver.has_changed().unwrap());
        assert_eq!(*receiver.borrow(), 1);
    }

    #[test]
    #[should_panic(expected = "tried to take that lock again")]
    fn an_update_that_writes_panics_instead_of_blocking() {
        let sender = Sender::new(0);
        sender.send_modify(|_| sender.send_modify(|value| *value = 1));
    }

    #[test]
    fn the_destructor_of_a_replaced_value_may_write() {
        #[derive(Clone)]
        struct CountsDrops(Sender<u32>);
        impl Drop for CountsDrops {
            fn drop(&mut self) {
                self.0.send_modify(|drops| *drops += 1);
            }
        }

        let drops = Sender::new(0);
        let sender = Sender::new(CountsDrops(drops.clone()));
        sender.send_replace(CountsDrops(drops.clone()));
        sender.send_modify(|_| {});
        assert_eq!(*drops.borrow(), 2);
    }

    #[test]
    fn concurrent_updates_are_all_applied() {
        let sender = Sender::new(0);
        thread::scope(|scope| {
            for sender in vec![sender.clone(); 4] {
                scope.spawn(move || (0..10_000).for_each(|_| sender.send_modify(|count| *count += 1)));
            }
        });
        assert_eq!(*sender.borrow(), 40_000);
    }
}
