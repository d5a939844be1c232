//! `netd-run stop-tasks`: makes the running netd-run stop its tasks and exit.

use std::path::Path;

use anyhow::Context as _;
use kernel::netns::Process;
use model::{ServiceSpec, api::runner_socket};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::net::UnixStream;

use crate::pidfd;

/// Sends SIGUSR1 to the netd-run that listens beside `netd_socket`, and waits for its exit. Returns at once if
/// there is none.
pub(crate) async fn send(netd_socket: &Path) -> anyhow::Result<()> {
    let socket = runner_socket(netd_socket.parent().unwrap_or(netd_socket), ServiceSpec::DEFAULT_RUNNER);
    let Ok(stream) = UnixStream::connect(&socket).await else {
        return Ok(());
    };

    // The connection only serves to learn the pid, which is 0 if it is not visible in our PID namespace.
    let pid = stream.peer_cred()?.pid().filter(|pid| *pid > 0);
    let pid = pid.context("netd-run runs in another PID namespace; hint: run this command there")?;
    let Some(daemon) = Process::open(pid.cast_unsigned())? else {
        return Ok(());
    };

    kill(Pid::from_raw(pid), Signal::SIGUSR1).context("cannot signal netd-run")?;
    pidfd::wait_for_exit(&daemon).await.context("cannot wait for netd-run")
}
