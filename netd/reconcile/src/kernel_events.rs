//! The threads that wake the reconciler when another program changes the kernel's network state.
//!
//! They request a resync: a pass that reads the kernel's objects again instead of trusting its cached copy.
//! [`ResyncHandle::request`] returns false once the reconciler has stopped, which ends the calling thread.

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
use netd_support::sync::watch;

use crate::{
    veth_events::VethEvents,
    wake::{RESYNC_INTERVAL, ResyncHandle, Wake},
};

/// Delay before an event of a task's veth is judged. If netd itself has removed the veth, that pass ends meanwhile,
/// and the status shows that no resync is needed.
const ECHO_DELAY: Duration = Duration::from_millis(200);

/// Wakes the reconciler when somebody touches links, addresses, routes or forwarding of the host. The thread ends at
/// the first event after the reconciler's end.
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
            needs_resync = has_foreign_change(&disturbed, &veths, status);
        }
        for event in &batch {
            let is_of_task_veth = veths.note(event);
            needs_resync |= !is_of_task_veth;
        }
        // Veths that are disturbed during a delay wait for the next one, so that each gets the whole delay.
        if check_at.is_none() && veths.has_disturbed() {
            disturbed = veths.take_disturbed();
            check_at = Some(now + ECHO_DELAY);
        }

        if needs_resync && !resync.request() {
            return Ok(());
        }
        // The status channel closes when the reconciler stops.
        if status.has_changed().is_err() {
            return Ok(());
        }
    }
}

/// Whether another program has changed or removed one of the `disturbed` veths. One that is gone and no longer
/// counts as attached was removed by netd itself.
fn has_foreign_change(
    disturbed: &BTreeSet<u32>,
    veths: &VethEvents,
    status: &watch::Receiver<Arc<Reconciled>>,
) -> bool {
    disturbed.iter().any(|index| veths.exists(*index))
        || status.borrow().attached.values().any(|index| disturbed.contains(index))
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
        // A kernel without nf_tables has no such rules to watch.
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
            if changed.others && !request_chain_check(&resync, &foreign_chains_changed) {
                return;
            }
        }
    })?;
    Ok(())
}

/// Asks the reconciler to check other programs' chains. Returns false if it turns out to have stopped.
fn request_chain_check(resync: &ResyncHandle, is_pending: &AtomicBool) -> bool {
    let was_pending = is_pending.swap(true, Ordering::AcqRel);
    if was_pending {
        return true;
    }
    match resync.wake.try_send(Wake::ForeignChainsChanged) {
        // A full queue wakes the reconciler too, and the flag stays set until the check.
        Ok(()) | Err(TrySendError::Full(_)) => true,
        Err(TrySendError::Disconnected(_)) => false,
    }
}
