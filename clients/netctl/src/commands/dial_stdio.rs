//! `netctl dial-stdio`: the remote end of `--socket ssh://host`.
//!
//! The local netctl runs this command through ssh, and speaks HTTP over its standard input and output.

use std::os::fd::AsFd;

use model::{ApiError, Code};
use netd_client::Target;
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};
use tokio::{
    io::{AsyncWriteExt, copy, stdin, stdout},
    net::UnixStream,
    task::spawn_blocking,
};

use crate::{CommandResult, context::Context};

/// Relays bytes between standard I/O and netd's socket, until netd or the client closes the connection.
pub(crate) async fn run(cx: &Context) -> CommandResult {
    let path = match cx.client.target() {
        Target::Unix(path) => path,
        Target::Ssh(_) => {
            return Err(ApiError::new(
                Code::Invalid,
                "dial-stdio needs a local socket, not ssh://",
                "netctl --socket /run/netd/netd.sock dial-stdio",
            ));
        }
    };

    let connection_error = |e| {
        ApiError::new(
            Code::Unreachable,
            format!("cannot reach netd on {}: {e}", path.display()),
            "systemctl status netd",
        )
    };
    let stream = UnixStream::connect(path).await.map_err(connection_error)?;
    let (mut from_netd, mut to_netd) = stream.into_split();

    let upload = tokio::spawn(async move {
        // EOF on stdin ends the request; the response may still follow.
        let _ = copy(&mut stdin(), &mut to_netd).await;
        let _ = to_netd.shutdown().await;
    });

    let mut out = stdout();
    let copied = tokio::select! {
        copied = copy(&mut from_netd, &mut out) => copied,
        _ = spawn_blocking(wait_until_output_is_closed) => return Ok(()),
    };
    upload.abort();
    copied.map_err(connection_error)?;
    out.flush().await.map_err(connection_error)
}

/// Blocks until standard output has no reader. A quiet stream would otherwise hold its ssh session until its next line.
fn wait_until_output_is_closed() {
    let stdout = std::io::stdout();
    // Errors and hang-ups are reported although no event is requested.
    let mut polled = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
    while poll(&mut polled, PollTimeout::NONE) == Err(Errno::EINTR) {}
}
