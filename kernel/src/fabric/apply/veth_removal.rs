//! Deletes a task's veth without waiting for its memory.
//!
//! The request returns only after `rcu_barrier()` in `netdev_run_todo()` of net/core/dev.c, about 30 ms after both
//! ends and their routes have gone.

use std::{sync::mpsc, thread, time::Duration};

use crate::{
    netlink::Refusal,
    rtnl::{
        Rtnl, RtnlError,
        request::{self, LinkRef},
    },
};

const POLL: Duration = Duration::from_micros(500);

/// Returns once the device is gone, or with the kernel's refusal. `rtnl` is in the calling thread's namespace.
pub(super) fn delete(rtnl: &mut Rtnl, name: &str) -> Result<Vec<Result<(), Refusal>>, RtnlError> {
    // By index, so that a late request cannot hit a successor of the same name.
    let Some(index) = rtnl.link(name)?.map(|link| link.index) else {
        return Ok(Vec::new());
    };
    let execute = move |rtnl: &mut Rtnl| rtnl.execute(&[request::delete_link(&LinkRef::Index(index))]);
    let (mut own, (sender, answer)) = (Rtnl::open()?, mpsc::sync_channel(1));
    // A failure to start drops the sender.
    let _ = thread::Builder::new()
        .name("delete-veth".into())
        .spawn(move || drop(sender.send(execute(&mut own))));
    loop {
        match answer.recv_timeout(POLL) {
            Ok(results) => return Ok(results?),
            Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(execute(rtnl)?),
            Err(mpsc::RecvTimeoutError::Timeout) if rtnl.link_by_index(index)?.is_some() => {}
            // A reader may need no lock. This second request waits for the first to release it.
            Err(mpsc::RecvTimeoutError::Timeout) => return Ok(execute(rtnl)?),
        }
    }
}
