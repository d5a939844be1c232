//! Lets a task reload without losing a connection, as the HTTPS proxy must. `caddy::reload` in `netd-https` lists all
//! steps of such a reload.
//!
//! netd asks for this before it makes the task reload. The task then opens new listening sockets beside its old ones,
//! and the runner closes the old ones.

use std::{io, time::Duration};

use anyhow::Context as _;
use kernel::{
    netns::{self, Netns},
    sockdiag::handover::OldListeners,
};
use model::{ApiError, Code, EndpointId, api::Done};
use tokio::{
    io::{AsyncReadExt, BufReader},
    net::UnixStream,
    time::timeout,
};

use crate::{exec::find_running, record::RecordStore, reply::reply};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A reload that fails after it has opened some sockets closes them at once. The old ones must then stay, so the new
/// ones have to be seen this many times in a row.
const SIGHTINGS: u32 = 2;

/// Acknowledges once it knows the old sockets. Then waits for their successors, until netd closes the stream.
pub(crate) async fn serve(mut stream: BufReader<UnixStream>, store: &RecordStore, task: &EndpointId) -> io::Result<()> {
    let (namespace, old) = match prepare(store, task) {
        Ok(prepared) => prepared,
        Err(why) => {
            let message = format!(
                "cannot watch the sockets of {task}: {}",
                crate::process::format_error(why.as_ref())
            );
            let error = ApiError::new(Code::Unavailable, message, format!("netctl task inspect {task}"));
            return reply::<Done>(&mut stream, Err(error)).await;
        }
    };
    reply(&mut stream, Ok(Done {})).await?;

    if let Err(why) = close_when_succeeded(&mut stream, &namespace, &old).await {
        tracing::warn!(
            "{task} may lose connections in its reload: {}",
            crate::process::format_error(why.as_ref())
        );
    }
    Ok(())
}

fn prepare(store: &RecordStore, task: &EndpointId) -> anyhow::Result<(Netns, OldListeners)> {
    let (_, process) = find_running(store, task).context("it is not running")?;
    let namespace = Netns::of_process(process.pid())?;
    anyhow::ensure!(namespace.id() != Netns::current()?.id(), "it uses the host's network");

    netns::run_in(&namespace, || kernel::sysctl::set("net/ipv4/tcp_migrate_req", "1"))??;
    let old = netns::run_in(&namespace, OldListeners::read)??;
    Ok((namespace, old))
}

async fn close_when_succeeded(
    stream: &mut BufReader<UnixStream>,
    namespace: &Netns,
    old: &OldListeners,
) -> anyhow::Result<()> {
    let mut sightings = 0;
    while sightings < SIGHTINGS {
        // netd sends nothing more, so the read ends only with the stream: the task has reloaded, or had no need to.
        if timeout(POLL_INTERVAL, stream.read_u8()).await.is_ok() {
            return Ok(());
        }
        let are_succeeded = netns::run_in(namespace, || old.are_succeeded())??;
        sightings = if are_succeeded { sightings + 1 } else { 0 };
    }
    Ok(netns::run_in(namespace, || old.close_succeeded())??)
}
