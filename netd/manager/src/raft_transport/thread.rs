//! The transport's own thread. Behind the streams of thousands of nodes, a heartbeat would wait until the next election.

use std::{io, os::fd::AsFd, sync::LazyLock};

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

/// Why the transport shares the daemon's threads.
pub(crate) fn problem() -> Option<String> {
    let e = RUNTIME.as_ref().err()?;
    Some(format!(
        "cannot start a thread for Raft's messages, so load may cause elections: {e}; try: systemctl restart netd"
    ))
}

pub(super) fn handle() -> Handle {
    RUNTIME
        .as_ref()
        .map_or_else(|_| Handle::current(), |runtime| runtime.handle().clone())
}

/// Makes this thread wait for the socket's events.
pub(super) fn adopt(socket: &mut TcpStream) -> io::Result<()> {
    let handle = handle();
    let _entered = handle.enter();
    *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    Ok(())
}
