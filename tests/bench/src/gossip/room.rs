//! Raises the machine's neighbour table limit while the benchmark runs.

use std::sync::{Arc, Weak};

use anyhow::Context;
use lab::neighbours::{Limit, Raised, needed};
use nix::sys::signal::{SigSet, Signal};

/// Raises the limit for both clusters until the result is dropped, or until Ctrl-C or SIGTERM. After `kill -9` it stays
/// raised, which is harmless.
pub(super) fn for_neighbours(members: usize) -> anyhow::Result<Arc<Raised>> {
    let raised = Limit::v4()
        .raise(2 * needed(members))
        .with_context(|| format!("two clusters of {members} need room in this machine's table of neighbours"))?;
    let raised = Arc::new(raised);
    if let Some((before, now)) = raised.change() {
        eprintln!("net.ipv4.neigh.default.gc_thresh3 is {now} instead of {before} during this bench");
        put_back_when_broken_off(Arc::downgrade(&raised))?;
    }
    Ok(raised)
}

/// Labs need no such care: their hosts end with this process.
fn put_back_when_broken_off(raised: Weak<Raised>) -> anyhow::Result<()> {
    let mut ends = SigSet::empty();
    ends.add(Signal::SIGINT);
    ends.add(Signal::SIGTERM);
    // Later threads inherit this mask. Child processes do not, because std clears it.
    ends.thread_block().context("blocking SIGINT and SIGTERM")?;
    std::thread::Builder::new()
        .name("broken-off".into())
        .spawn(move || {
            let Ok(signal) = ends.wait() else { return };
            if let Some(raised) = raised.upgrade() {
                raised.put_back();
            }
            // The shell's exit code for death by a signal.
            std::process::exit(128 + signal as i32);
        })
        .context("a thread that waits for SIGINT")?;
    Ok(())
}
