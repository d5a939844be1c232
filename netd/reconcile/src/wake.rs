//! The reasons for a pass.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{SyncSender, TrySendError},
    },
    time::Duration,
};

/// Shortest interval of the check for changes in the kernel that do not wake the reconciler.
pub(crate) const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) enum Wake {
    Resync,
    /// The facts or this node's endpoints have changed.
    FactsChanged,
    /// A client waits for the pass.
    Awaited,
    /// Another program has changed its packet filter.
    ForeignChainsChanged,
    /// The intent has changed, perhaps without affecting this kernel.
    IntentChanged,
    ReadCounters(SyncSender<()>),
    Stop,
    Unload(SyncSender<Result<(), String>>),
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
        // Full: a pass is due already.
        !matches!(self.wake.try_send(Wake::Resync), Err(TrySendError::Disconnected(_)))
    }
}
