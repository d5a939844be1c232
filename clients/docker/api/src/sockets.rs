//! Accepts connections on this program's three sockets, and passes each request through the audit log to its handler.
//!
//! Local clients use `docker.sock`, or `docker-all.sock` for the containers of all nodes. On the third socket, netd
//! delivers the *streams* (byte connections) that other nodes open to reach this node's containers.

use std::{io, time::Duration};

use netd_swarm::Error;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    net::{UnixListener, UnixStream},
};

use crate::{
    access::Caller,
    all_nodes::AllNodes,
    api::Api,
    audit::AuditLog,
    http::{self, Answer, Request, tunnel},
    routes,
};

/// The limit for the first line of a stream, in which netd describes the caller.
const MAX_CALLER_BYTES: u64 = 32 << 10;
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) api: Api,
    pub(crate) audit: AuditLog,
    /// `None` serves the containers of this node only.
    pub(crate) all_nodes: Option<AllNodes>,
}

impl Server {
    /// Serves local clients forever. `name` stands for the socket in the audit log.
    pub(crate) async fn serve_clients(&self, listener: UnixListener, name: &str) {
        http::serve(listener, |stream| {
            let server = self.clone();
            let caller = Caller::of(stream, name).ok();
            move |request| {
                let server = server.clone();
                let caller = caller.clone();
                async move {
                    let caller = caller.ok_or_else(|| Error::new(500, "cannot read the caller's credentials"))?;
                    server.answer(&caller.with_new_request_id(), request).await
                }
            }
        })
        .await;
    }

    /// Serves other nodes' streams forever. netd has authenticated the callers, and bounds the number of their streams.
    pub(crate) async fn serve_nodes(&self, listener: UnixListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(netd_support::sync::spawn(self.clone().serve_stream(stream))),
                Err(e) => {
                    tracing::warn!("cannot accept another node's stream: {e}");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn serve_stream(self, stream: UnixStream) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let mut line = String::new();
        (&mut stream).take(MAX_CALLER_BYTES).read_line(&mut line).await?;
        let caller: Caller = serde_json::from_str(&line)?;
        tunnel::serve(stream, |request| self.answer_node(&caller, request)).await
    }

    /// Handles another node's request, if it concerns containers.
    ///
    /// Swarm's routes are refused. They would act with this node's rights, and so bypass the setting `worker-access`.
    async fn answer_node(&self, caller: &Caller, request: Request) -> Answer {
        let segments = request.segments();
        if !matches!(segments.first().map(String::as_str), Some("containers" | "exec")) {
            return Err(Error::new(403, "other nodes may only ask for /containers and /exec"));
        }
        self.answer(caller, request).await
    }

    async fn answer(&self, caller: &Caller, request: Request) -> Answer {
        let api = caller.api(&self.api);
        let handler = |request| async move {
            match &self.all_nodes {
                Some(all_nodes) => Box::pin(all_nodes.answer(&api, caller, request)).await,
                None => routes::answer(&api, request).await,
            }
        };
        Ok(self.audit.run_and_record(caller, request, handler).await)
    }
}
