//! Deletes a task's veth without waiting for the kernel to free it.
//!
//! The request returns only after `rcu_barrier()` in `netdev_run_todo()` of net/core/dev.c, about 30 ms after both
//! ends and their routes have gone.
//! So a background thread sends the request, and the caller only polls until the device has disappeared.

use std::{sync::mpsc, thread, time::Duration};

use crate::{
    netlink::Refusal,
    rtnl::{
        Rtnl, RtnlError,
        request::{self, LinkRef},
    },
};

const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// Returns once the device is gone, or with the kernel's refusal. `rtnl` is in the calling thread's namespace.
pub(super) fn delete(rtnl: &mut Rtnl, name: &str) -> Result<Vec<Result<(), Refusal>>, RtnlError> {
    // By index, so that a late request cannot hit a successor of the same name.
    let Some(index) = rtnl.link(name)?.map(|link| link.index) else {
        return Ok(Vec::new());
    };
    let delete_link_with = move |rtnl: &mut Rtnl| rtnl.execute(&[request::delete_link(&LinkRef::Index(index))]);

    let mut thread_rtnl = Rtnl::open()?;
    let (sender, receiver) = mpsc::sync_channel(1);
    // If the thread cannot start, the sender is dropped, and the loop deletes the device itself.
    let _ = thread::Builder::new()
        .name("delete-veth".into())
        .spawn(move || drop(sender.send(delete_link_with(&mut thread_rtnl))));

    loop {
        match receiver.recv_timeout(POLL_INTERVAL) {
            Ok(results) => return Ok(results?),
            Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(delete_link_with(rtnl)?),
            Err(mpsc::RecvTimeoutError::Timeout) if rtnl.link_by_index(index)?.is_some() => {}
            // The device is unlisted, but a lookup may run without the RTNL lock, so the deletion may be under way. A
            // second request waits until the first has released that lock.
            Err(mpsc::RecvTimeoutError::Timeout) => return Ok(delete_link_with(rtnl)?),
        }
    }
}
