//! A dedicated runtime thread for the Raft transport.
//!
//! On the daemon's runtime, a heartbeat could queue behind the streams of thousands of nodes for long enough to cause
//! an election. If the thread cannot be started, the transport falls back to the daemon's runtime.

use std::{io, os::fd::AsFd, sync::LazyLock};

use model::problem::{Cause, Problem};
use tokio::{
    net::TcpStream,
    runtime::{Builder, Handle, Runtime},
};

static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("raft-transport")
        .enable_all()
        .build()
});

/// Returns a problem if the thread could not be started.
pub(crate) fn problem() -> Option<Problem> {
    let e = RUNTIME.as_ref().err()?;
    Some(
        Problem::new(
            format!("cannot start a thread for Raft's messages, so load may cause elections: {e}"),
            "systemctl restart netd",
        )
        .caused_by(Cause::Managers),
    )
}

/// Returns the runtime on which the transport spawns its tasks.
pub(super) fn handle() -> Handle {
    RUNTIME
        .as_ref()
        .map_or_else(|_| Handle::current(), |runtime| runtime.handle().clone())
}

/// Moves a socket that the daemon's runtime has accepted to the transport's reactor, by registering a duplicate of its
/// descriptor there.
pub(super) fn adopt(socket: &mut TcpStream) -> io::Result<()> {
    let handle = handle();
    let _entered = handle.enter();
    *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    Ok(())
}
