//! The reasons for a pass, and the threads that wait for the kernel's events.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{SyncSender, TrySendError},
    },
    time::Duration,
};

use kernel::rtnl::Events;

/// Interval of the full resync, which finds changes that raised no event.
pub(crate) const IDLE: Duration = Duration::from_secs(10);

pub(crate) enum Wake {
    Look,
    /// The facts or this node's endpoints have changed.
    Heard,
    /// Another program has changed its packet filter.
    Others,
    /// The intent has changed, perhaps without affecting this kernel.
    Decided,
    Count(SyncSender<()>),
    Stop,
    Unload(SyncSender<Result<(), String>>),
}

/// Requests a full resync.
#[derive(Clone)]
pub(crate) struct ResyncHandle {
    pub(crate) wake: SyncSender<Wake>,
    /// Records the request even if the wake channel is full.
    pub(crate) look: Arc<AtomicBool>,
}

impl ResyncHandle {
    /// Returns `false` if the reconciler has stopped.
    pub(crate) fn ring(&self) -> bool {
        self.look.store(true, Ordering::Release);
        // Full: a pass is due already.
        !matches!(self.wake.try_send(Wake::Look), Err(TrySendError::Disconnected(_)))
    }
}

/// Wakes the reconciler when somebody touches links, addresses or routes of the host. The thread ends at the first event
/// after the reconciler's end.
pub(crate) fn watch_kernel(bell: ResyncHandle) -> std::io::Result<()> {
    let mut events = Events::open().map_err(std::io::Error::other)?;
    std::thread::Builder::new()
        .name("kernel-events".into())
        .spawn(move || {
            loop {
                match events.next() {
                    Ok(seen) if seen.is_empty() => {}
                    Ok(_) => {
                        if !bell.ring() {
                            return;
                        }
                    }
                    Err(e) => {
                        tracing::warn!(
                            "kernel events cannot be read: {e}; changes are found within {} s",
                            IDLE.as_secs()
                        );
                        return;
                    }
                }
            }
        })?;
    Ok(())
}

/// Wakes the reconciler when the host's IPsec policies change, so that packets never bypass them. The thread exits at
/// the first event after the reconciler stops.
pub(crate) fn watch_policies(bell: ResyncHandle) -> std::io::Result<()> {
    let Some(mut events) = kernel::xfrm::Events::open().map_err(std::io::Error::other)? else {
        return Ok(());
    };
    std::thread::Builder::new().name("ipsec-events".into()).spawn(move || {
        loop {
            match events.wait() {
                Ok(()) => {
                    if !bell.ring() {
                        return;
                    }
                }
                Err(e) => {
                    tracing::warn!(
                        "cannot watch IPsec policies: {e}; changes are found within {} s",
                        IDLE.as_secs()
                    );
                    return;
                }
            }
        }
    })?;
    Ok(())
}

/// Wakes the reconciler when nf_tables changes, to restore our rules and check other programs' chains. The thread exits
/// at the first event after the reconciler stops.
pub(crate) fn watch_rules(bell: ResyncHandle, ours: bool, others: Arc<AtomicBool>) -> std::io::Result<()> {
    let mut events = match kernel::firewall::NftEvents::open() {
        Ok(events) => events,
        Err(e) => {
            tracing::debug!("cannot watch nf_tables: {e}");
            return Ok(());
        }
    };
    std::thread::Builder::new().name("rule-events".into()).spawn(move || {
        loop {
            let changed = match events.wait() {
                Ok(changed) => changed,
                Err(e) => {
                    tracing::warn!(
                        "cannot watch nf_tables for changes: {e}; they are found within {} s",
                        IDLE.as_secs()
                    );
                    return;
                }
            };
            if changed.ours && ours && !bell.ring() {
                return;
            }
            // If the flag was already set, a check is pending.
            if changed.others
                && !others.swap(true, Ordering::AcqRel)
                && matches!(bell.wake.try_send(Wake::Others), Err(TrySendError::Disconnected(_)))
            {
                return;
            }
        }
    })?;
    Ok(())
}
