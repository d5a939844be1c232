//! `netctl forward`: leads TCP connections from this machine's loopback to a service, until it is interrupted.
//!
//! Each connection is a request of its own, for which netd chooses a task anew. So new connections follow an update,
//! and work again after netd or ssh has failed.

mod loopback;
mod mapping;

use std::time::Duration;

use clap::Args;
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use model::ApiError;
use netd_client::{Client, ExecStream, Target};
use netd_support::tcp_forward::{End, PROTOCOL, RelayError, relay, reset};
use serde_json::{Value, json};
use tokio::{
    net::TcpStream,
    signal::unix::{SignalKind, signal},
    sync::Semaphore,
};

use self::{loopback::LoopbackListener, mapping::Mapping};
use crate::{CommandResult, context::Context, output};

/// How long a connection waits for a task that listens, as it must during an update of a service's only task.
const CONNECTION_WAIT_MS: u64 = 10_000;
/// The same for the check at the start, which should soon report a mistyped port.
const CHECK_WAIT_MS: u64 = 2_000;
/// The most streams that open at a time over ssh. Many streams need further logins, and by default sshd begins to drop
/// those at ten (`MaxStartups`).
const MAX_SSH_OPENINGS: usize = 6;
/// The pause after a failed `accept`, for example for lack of descriptors.
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

const HELP: &str = "\
Examples:
  netctl forward db:5432                     then: psql -h localhost
  netctl forward 15432:db:5432 8080:web:80
  netctl forward --socket ssh://root@n1 db.2:5432

The service needs no published port. Every user of this machine can connect to the local port.
If a task uses the host's or another service's network, only the listeners of its own processes are reached.";

#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct ForwardArgs {
    /// Service or task, and its TCP port. LOCAL is the port on this machine; default: PORT; 0 takes a free one. netctl
    /// listens on 127.0.0.1 and ::1. PORT is the port on which the task listens, not a published one.
    #[arg(required = true, value_name = "[LOCAL:]SERVICE:PORT")]
    mappings: Vec<Mapping>,
}

pub(crate) async fn run(cx: &Context, args: ForwardArgs) -> CommandResult {
    // Each connection through ssh takes five descriptors. If the limit stays low, only the later connections fail.
    let _ = kernel::netns::raise_open_file_limit();

    let mut listeners = Vec::new();
    for mapping in &args.mappings {
        listeners.push(LoopbackListener::bind(mapping).await?);
    }
    // Report a wrong name, port or role now, rather than at the first connection.
    let forwarder = Forwarder::new(&cx.client);
    for mapping in &args.mappings {
        forwarder.check(mapping).await?;
    }

    let catch = |kind| signal(kind).map_err(|error| ApiError::internal("catching signals", error));
    let mut interrupt = catch(SignalKind::interrupt())?;
    let mut terminate = catch(SignalKind::terminate())?;

    let mut servers = Vec::new();
    for (mapping, listener) in args.mappings.iter().zip(&listeners) {
        let local = format!("127.0.0.1:{}", listener.port);
        let description = json!({ "local": local, "target": mapping.target, "port": mapping.port });
        cx.out
            .print_result(&format!("{local} leads to {mapping}"), &local, &description)?;
        servers.push(forwarder.serve(mapping, listener));
    }
    output::stderr("Press Ctrl-C to stop.\n");

    // Dropping the servers resets their connections, and ends their ssh processes.
    tokio::select! {
        _ = join_all(servers) => {}
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Ok(())
}

/// Opens the streams of all mappings.
struct Forwarder<'a> {
    client: &'a Client,
    /// Limits the streams that are being opened.
    openings: Semaphore,
}

impl Forwarder<'_> {
    fn new(client: &Client) -> Forwarder<'_> {
        let limit = match client.target() {
            Target::Ssh(_) => MAX_SSH_OPENINGS,
            Target::Unix(_) => Semaphore::MAX_PERMITS,
        };
        Forwarder {
            client,
            openings: Semaphore::new(limit),
        }
    }

    /// Fails unless a task listens on the port. The task sees no connection.
    async fn check(&self, mapping: &Mapping) -> CommandResult {
        let options = json!({ "check": true, "wait_ms": CHECK_WAIT_MS });
        self.open_stream(mapping, &options).await.map(drop)
    }

    /// Accepts and forwards connections without end.
    async fn serve(&self, mapping: &Mapping, listener: &LoopbackListener) {
        let mut connections = FuturesUnordered::new();
        let accept = async || loop {
            match listener.accept().await {
                Ok(connection) => return connection,
                Err(error) => warn(mapping, &format!("cannot accept a connection: {error}")),
            }
            tokio::time::sleep(ACCEPT_RETRY).await;
        };
        loop {
            tokio::select! {
                connection = accept() => connections.push(self.forward(mapping, connection)),
                Some(()) = connections.next() => {}
            }
        }
    }

    /// Carries one connection. Its failure is reported, and affects no other.
    async fn forward(&self, mapping: &Mapping, connection: TcpStream) {
        let options = json!({ "wait_ms": CONNECTION_WAIT_MS });
        let mut stream = match self.open_stream(mapping, &options).await {
            Ok(stream) => stream,
            Err(error) => {
                warn(mapping, &format!("refused a connection: {}", error.message));
                return reset(connection);
            }
        };

        let (reader, writer) = stream.split();
        match relay(End::Client, connection, reader, writer).await {
            // A local program that resets its connection knows that already.
            Ok(()) | Err(RelayError::Connection(_)) => {}
            Err(RelayError::OtherEnd(why)) => warn(mapping, &format!("the task ended a connection: {why}")),
            Err(RelayError::Stream(_)) => warn(
                mapping,
                "lost a connection: its task, or netd or ssh on the way, is gone",
            ),
        }
    }

    async fn open_stream(&self, mapping: &Mapping, options: &Value) -> Result<ExecStream, ApiError> {
        let _permit = self.openings.acquire().await;
        let path = format!("/v1/tasks/{}/forward/{}", mapping.target, mapping.port);
        self.client.upgrade(&path, PROTOCOL, options).await
    }
}

fn warn(mapping: &Mapping, message: &str) {
    output::stderr(&format!("warning: {mapping}: {}\n", netd_util::escape::line(message)));
}
