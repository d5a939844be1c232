//! The threads that wake the reconciler when another program changes the kernel's network state.
//!
//! They request a resync: a pass that reads the kernel's objects again instead of trusting its cached copy.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::TrySendError,
    },
    time::{Duration, Instant},
};

use kernel::rtnl::{Events, RtnlError};
use netd_agent::datapath::Reconciled;
use netd_sync::watch;

use crate::{
    veth_events::VethEvents,
    wake::{RESYNC_INTERVAL, ResyncHandle, Wake},
};

/// Delay before an event of a task's veth is judged. If netd itself has removed the veth, that pass ends meanwhile,
/// and the status shows that no resync is needed.
const ECHO_DELAY: Duration = Duration::from_millis(200);

/// Wakes the reconciler when somebody touches links, addresses or routes of the host. The thread ends at the first
/// event after the reconciler's end.
pub(crate) fn watch_rtnetlink(resync: ResyncHandle, status: watch::Receiver<Arc<Reconciled>>) -> std::io::Result<()> {
    let mut events = Events::open().map_err(std::io::Error::other)?;
    std::thread::Builder::new()
        .name("kernel-events".into())
        .spawn(move || {
            if let Err(e) = follow_rtnetlink(&mut events, &resync, &status) {
                tracing::warn!(
                    "kernel events cannot be read: {e}; changes are found within {} s",
                    RESYNC_INTERVAL.as_secs()
                );
            }
        })?;
    Ok(())
}

/// Requests a resync at once for most events, and after [`ECHO_DELAY`] for those of tasks' veths.
fn follow_rtnetlink(
    events: &mut Events,
    resync: &ResyncHandle,
    status: &watch::Receiver<Arc<Reconciled>>,
) -> Result<(), RtnlError> {
    let mut veths = VethEvents::default();
    let mut disturbed = BTreeSet::new();
    let mut check_at: Option<Instant> = None;
    loop {
        let batch = match check_at {
            Some(check_at) => events.next_within(check_at.saturating_duration_since(Instant::now()))?,
            None => events.next()?,
        };

        let now = Instant::now();
        let mut needs_resync = false;
        if check_at.take_if(|check_at| *check_at <= now).is_some() {
            // A veth that is gone and no longer counts as attached was removed by netd.
            needs_resync = disturbed.iter().any(|index| veths.exists(*index))
                || status.borrow().attached.values().any(|index| disturbed.contains(index));
        }
        for event in &batch {
            let is_of_task_veth = veths.note(event);
            needs_resync |= !is_of_task_veth;
        }
        if check_at.is_none() && veths.has_disturbed() {
            disturbed = veths.take_disturbed();
            check_at = Some(now + ECHO_DELAY);
        }

        let reconciler_stopped = (needs_resync && !resync.request()) || status.has_changed().is_err();
        if reconciler_stopped {
            return Ok(());
        }
    }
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
