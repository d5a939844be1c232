//! The messages that other threads send to the reconciler's thread.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{SyncSender, TrySendError},
    },
    time::Duration,
};

use model::problem::Problem;
/// Shortest interval of the check for changes in the kernel that do not wake the reconciler.
pub(crate) const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

/// A reason for a pass over the kernel's state, or a request to the thread.
pub(crate) enum Wake {
    /// The kernel's objects must be read again. Sent through [`ResyncHandle`].
    Resync,
    /// The facts or this node's endpoints have changed.
    FactsChanged,
    /// A client waits for the pass.
    Awaited,
    /// Another program has changed its packet filter.
    ForeignChainsChanged,
    /// The intent has changed, perhaps without affecting this kernel.
    IntentChanged,
    /// Refresh the shared copy of the data path's counters, then reply.
    ReadCounters(SyncSender<()>),
    /// End the thread, and leave the kernel as it is.
    Stop,
    /// Remove netd's kernel objects, reply and end the thread.
    Unload(SyncSender<Result<(), Problem>>),
}

/// Requests a full resync.
#[derive(Clone)]
pub(crate) struct ResyncHandle {
    pub(crate) wake: SyncSender<Wake>,
    /// Records the request even if the wake channel is full.
    pub(crate) requested: Arc<AtomicBool>,
}

impl ResyncHandle {
    /// Returns `false` if the reconciler has stopped.
    pub(crate) fn request(&self) -> bool {
        self.requested.store(true, Ordering::Release);
        // A full channel is no failure: the thread will wake anyway, and see the flag.
        !matches!(self.wake.try_send(Wake::Resync), Err(TrySendError::Disconnected(_)))
    }
}
