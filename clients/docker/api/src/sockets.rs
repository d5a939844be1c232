//! Serves the three sockets: this node's, the one for all nodes, and the one that other nodes reach through netd.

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

/// Longest first line of a stream, bytes.
const MAX_CALLER: u64 = 32 << 10;
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) api: Api,
    pub(crate) audit: AuditLog,
    /// `None` serves the containers of this node only.
    pub(crate) all_nodes: Option<AllNodes>,
}

impl Server {
    /// `name` stands for the socket in the audit log.
    pub(crate) async fn serve_clients(&self, listener: UnixListener, name: &str) {
        http::serve(listener, |stream| {
            let (server, caller) = (self.clone(), Caller::of(stream, name).ok());
            move |request| {
                let (server, caller) = (server.clone(), caller.clone());
                async move {
                    let caller = caller.ok_or_else(|| Error::new(500, "cannot read the caller's credentials"))?;
                    server.answer(&caller.with_new_request_id(), request).await
                }
            }
        })
        .await;
    }

    /// netd has checked the callers, and bounds the number of their streams.
    pub(crate) async fn serve_nodes(&self, listener: UnixListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(tokio::spawn(self.clone().serve_stream(stream))),
                Err(e) => {
                    tracing::warn!("cannot accept another node's stream: {e}");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn serve_stream(self, stream: UnixStream) -> io::Result<()> {
        let (mut stream, mut line) = (BufReader::new(stream), String::new());
        (&mut stream).take(MAX_CALLER).read_line(&mut line).await?;
        let caller: Caller = serde_json::from_str(&line)?;
        tunnel::serve(stream, |request| self.answer_node(&caller, request)).await
    }

    /// Swarm's routes would act with this node's rights, and so pass by `worker-access`.
    async fn answer_node(&self, caller: &Caller, request: Request) -> Answer {
        if !request
            .segments()
            .first()
            .is_some_and(|first| first == "containers" || first == "exec")
        {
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
        Ok(self.audit.around(caller, request, handler).await)
    }
}
