//! Detects log growth with a single inotify(7) watch on the directory. It costs nothing while no task writes.
//!
//! A thread records the new length of each written log, which gives the new lines their timestamps.

use std::{
    collections::BTreeSet,
    os::fd::AsFd as _,
    sync::{Arc, Weak},
    time::Duration,
};

use model::EndpointId;
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::inotify::{AddWatchFlags, InitFlags, Inotify, InotifyEvent},
};

use super::{Inner, Logs};

/// Delay after the first event. Writes within it share one timestamp.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// Maximum consecutive reads, so that a constant writer cannot hold up the timestamps.
const MAX_READS: usize = 256;

/// Watches for as long as the logs are used.
pub(super) fn start(logs: &Logs) -> std::io::Result<()> {
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
    inotify.add_watch(&logs.0.folder, AddWatchFlags::IN_MODIFY)?;

    let logs = Arc::downgrade(&logs.0);
    let thread = std::thread::Builder::new().name("log-times".into());
    thread.spawn(move || {
        if let Err(e) = watch_directory(&inotify, &logs) {
            tracing::error!("log timestamps may be seconds late because the log folder is no longer watched: {e}");
        }
    })?;
    Ok(())
}

fn watch_directory(inotify: &Inotify, logs: &Weak<Inner>) -> nix::Result<()> {
    loop {
        let mut wait = [PollFd::new(inotify.as_fd(), PollFlags::POLLIN)];
        match poll(&mut wait, PollTimeout::NONE) {
            Ok(_) => {}
            Err(Errno::EINTR) => continue,
            Err(e) => return Err(e),
        }

        std::thread::sleep(BATCH_DELAY);
        let events = read_pending_events(inotify)?;
        let Some(inner) = logs.upgrade() else {
            return Ok(());
        };
        let logs = Logs(inner);

        if events.iter().any(|e| e.mask.contains(AddWatchFlags::IN_Q_OVERFLOW)) {
            logs.record_all_lengths();
            continue;
        }
        let ids: BTreeSet<EndpointId> = events.iter().filter_map(task_of_event).collect();
        ids.iter().for_each(|id| logs.record_length(id));
    }
}

fn read_pending_events(inotify: &Inotify) -> nix::Result<Vec<InotifyEvent>> {
    let mut events = Vec::new();
    for _ in 0..MAX_READS {
        match inotify.read_events() {
            Ok(more) => events.extend(more),
            Err(Errno::EAGAIN) => break,
            Err(Errno::EINTR) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(events)
}

/// The task whose log an event concerns.
fn task_of_event(event: &InotifyEvent) -> Option<EndpointId> {
    event.name.as_ref()?.to_str()?.strip_suffix(".log")?.parse().ok()
}
