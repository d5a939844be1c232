//! The threads that wake the reconciler on the kernel's events.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
    mpsc::TrySendError,
};

use kernel::rtnl::Events;

use crate::wake::{RESYNC_INTERVAL, ResyncHandle, Wake};

/// Wakes the reconciler when somebody touches links, addresses or routes of the host. The thread ends at the first
/// event after the reconciler's end.
pub(crate) fn watch_rtnetlink(resync: ResyncHandle) -> std::io::Result<()> {
    let mut events = Events::open().map_err(std::io::Error::other)?;
    std::thread::Builder::new()
        .name("kernel-events".into())
        .spawn(move || {
            loop {
                match events.next() {
                    Ok(seen) if seen.is_empty() => {}
                    Ok(_) => {
                        if !resync.request() {
                            return;
                        }
                    }
                    Err(e) => {
                        tracing::warn!(
                            "kernel events cannot be read: {e}; changes are found within {} s",
                            RESYNC_INTERVAL.as_secs()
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
pub(crate) fn watch_ipsec_policies(resync: ResyncHandle) -> std::io::Result<()> {
    let Some(mut events) = kernel::xfrm::Events::open().map_err(std::io::Error::other)? else {
        return Ok(());
    };
    std::thread::Builder::new().name("ipsec-events".into()).spawn(move || {
        loop {
            match events.wait() {
                Ok(()) => {
                    if !resync.request() {
                        return;
                    }
                }
                Err(e) => {
                    tracing::warn!(
                        "cannot watch IPsec policies: {e}; changes are found within {} s",
                        RESYNC_INTERVAL.as_secs()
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
pub(crate) fn watch_nftables(
    resync: ResyncHandle,
    resync_on_own_rules: bool,
    foreign_chains_changed: Arc<AtomicBool>,
) -> std::io::Result<()> {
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
                        RESYNC_INTERVAL.as_secs()
                    );
                    return;
                }
            };
            if changed.ours && resync_on_own_rules && !resync.request() {
                return;
            }
            // If the flag was already set, a check is pending.
            if changed.others
                && !foreign_chains_changed.swap(true, Ordering::AcqRel)
                && matches!(
                    resync.wake.try_send(Wake::ForeignChainsChanged),
                    Err(TrySendError::Disconnected(_))
                )
            {
                return;
            }
        }
    })?;
    Ok(())
}
