//! The threads that wake the reconciler on the kernel's events.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::TrySendError,
    },
    time::{Duration, Instant},
};

use kernel::rtnl::{Event, Events, RtnlError};

use crate::wake::{RESYNC_INTERVAL, ResyncHandle, Wake};

/// Delay of the resync after an event of a task's veth. Nearly all of these are echoes of netd's own writes.
const ECHO_DELAY: Duration = Duration::from_millis(200);

/// Wakes the reconciler when somebody touches links, addresses or routes of the host. The thread ends at the first
/// event after the reconciler's end.
pub(crate) fn watch_rtnetlink(resync: ResyncHandle) -> std::io::Result<()> {
    let mut events = Events::open().map_err(std::io::Error::other)?;
    std::thread::Builder::new()
        .name("kernel-events".into())
        .spawn(move || {
            if let Err(e) = follow_rtnetlink(&mut events, &resync) {
                tracing::warn!(
                    "kernel events cannot be read: {e}; changes are found within {} s",
                    RESYNC_INTERVAL.as_secs()
                );
            }
        })?;
    Ok(())
}

fn follow_rtnetlink(events: &mut Events, resync: &ResyncHandle) -> Result<(), RtnlError> {
    let mut veths = BTreeSet::new();
    let mut due: Option<Instant> = None;
    loop {
        let seen = match due {
            Some(due) => events.next_within(due.saturating_duration_since(Instant::now()))?,
            None => events.next()?,
        };
        let now = Instant::now();
        for event in &seen {
            due = if is_of_task_veth(event, &mut veths) {
                due.or(Some(now + ECHO_DELAY))
            } else {
                Some(now)
            };
        }
        if due.take_if(|due| *due <= now).is_some() && !resync.request() {
            return Ok(());
        }
    }
}

/// `veths` collects the indices of these devices.
fn is_of_task_veth(event: &Event, veths: &mut BTreeSet<u32>) -> bool {
    match event {
        Event::Link(link) if overlay::names::is_task_veth(&link.name) => {
            veths.insert(link.index);
            true
        }
        Event::LinkGone(link) => veths.remove(&link.index),
        Event::Route { index: Some(index) } => veths.contains(index),
        Event::Lost => {
            veths.clear();
            false
        }
        _ => false,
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
