//! Forwards API requests between managers, as HTTP/1.1 over mutual TLS on the managers' port.

use std::{
    collections::BTreeMap,
    io::{Error, ErrorKind, Result},
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::{Router, http::HeaderName};
use bytes::Bytes;
use cluster::state::Command;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, Response, body::Incoming, client::conn::http1::SendRequest};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use model::{ApiError, Code, Intent, NodeId};
use netd_identity::{IdentityError, PeerId, Tls, admit_manager};
use netd_liveness::watchdog::with_keepalive;
use netd_rpc::{CHANGE_TIMEOUT, HANDSHAKE_TIMEOUT, MAX_MESSAGE_TO_NODE, frame, message::ToManager};
use netd_support::sync::watch;
use netd_util::IgnorePoison;
use tokio::{net::TcpStream, time::timeout};
use tower::ServiceExt;

use crate::dispatcher::PeerStream;

/// Response header: retry at another manager.
pub const NOT_LEADER: HeaderName = HeaderName::from_static("netd-not-leader");

/// Connections kept open to one manager between requests.
const MAX_IDLE: usize = 64;
/// Response timeout, except for a client's change; a little longer than a write may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest time for a request's head to arrive; an idle connection ends after it.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// Marks a forwarded request with its sender. Such a request is not forwarded again.
#[derive(Debug, Clone)]
pub struct Forwarded(pub PeerId);

/// Answers requests on a stream until it ends.
pub async fn serve_http(stream: PeerStream, peer: PeerId, router: Router) -> Result<()> {
    let service = router.map_request(move |mut req: Request<Incoming>| {
        req.extensions_mut().insert(Forwarded(peer.clone()));
        req
    });
    hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service))
        .await
        .map_err(Error::other)
}

type Sender = SendRequest<Full<Bytes>>;

/// Forwards requests over pooled connections.
pub struct LeaderClient {
    tls: Arc<Tls>,
    intent: watch::Receiver<Arc<Intent>>,
    idle: Mutex<BTreeMap<SocketAddr, Vec<Sender>>>,
    /// The certificate generation of the idle connections. They are dropped when it changes.
    cert_generation: AtomicU64,
}

impl LeaderClient {
    /// `intent` says who is a manager.
    pub fn new(tls: Arc<Tls>, intent: watch::Receiver<Arc<Intent>>) -> LeaderClient {
        LeaderClient {
            tls,
            intent,
            idle: Mutex::default(),
            cert_generation: AtomicU64::new(0),
        }
    }

    fn idle(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, Vec<Sender>>> {
        self.idle.lock().ignore_poison()
    }

    /// Drops the connections after this node's address changed.
    pub fn drop_connections(&self) {
        self.idle().clear();
    }

    /// Sends a request and reads the whole response. After an error, the request may or may not have been executed.
    pub async fn send(&self, node: NodeId, addr: SocketAddr, request: Request<Full<Bytes>>) -> Result<Response<Bytes>> {
        let is_change = !request.method().is_safe() && request.uri().path().starts_with("/v1/");
        let limit = if is_change { CHANGE_TIMEOUT } else { RESPONSE_TIMEOUT };

        let exchange = async {
            let mut sender = match self.take_idle(addr) {
                Some(sender) => sender,
                None => self.connect(node, addr).await?,
            };
            let answer = sender.send_request(request).await.map_err(Error::other)?;
            let (head, body) = answer.into_parts();
            let body = Limited::new(body, MAX_MESSAGE_TO_NODE)
                .collect()
                .await
                .map_err(Error::other)?;
            self.return_to_pool(addr, sender);
            Ok(Response::from_parts(head, body.to_bytes()))
        };

        let mut intent = self.intent.clone();
        let has_moved = |intent: &Arc<Intent>| {
            let current = intent
                .nodes
                .get(&node)
                .and_then(|n| n.rpc.as_ref()?.parse::<SocketAddr>().ok());
            current.is_some_and(|current| current != addr)
        };

        tokio::select! {
            answer = timeout(limit, exchange) => {
                answer.unwrap_or_else(|_| Err(Error::new(ErrorKind::TimedOut, "no answer")))
            }
            // No response will come from the old address.
            Ok(_) = intent.wait_for(has_moved) => Err(Error::new(ErrorKind::NotConnected, "its address changed")),
            // A controller that waits here for a slow manager does not hang.
            never = with_keepalive(std::future::pending()) => never,
        }
    }

    fn take_idle(&self, addr: SocketAddr) -> Option<Sender> {
        let mut idle = self.idle();
        let generation = *self.tls.watch_replacements().borrow();
        if self.cert_generation.swap(generation, Ordering::Relaxed) != generation {
            idle.clear();
        }

        let pool = idle.get_mut(&addr)?;
        while let Some(sender) = pool.pop() {
            if sender.is_ready() {
                return Some(sender);
            }
        }
        None
    }

    fn return_to_pool(&self, addr: SocketAddr, sender: Sender) {
        let mut idle = self.idle();
        // Drop connections to former leaders.
        idle.retain(|a, _| *a == addr);
        let pool = idle.entry(addr).or_default();
        if pool.len() < MAX_IDLE {
            pool.push(sender);
        }
    }

    async fn connect(&self, node: NodeId, addr: SocketAddr) -> Result<Sender> {
        let open = async {
            let tcp = TcpStream::connect(addr).await?;
            tcp.set_nodelay(true)?;
            let (mut stream, peer) = self.tls.connect(tcp).await?;
            if peer.node != node {
                let other = IdentityError::Other {
                    want: node,
                    got: peer.node,
                };
                return Err(Error::other(other));
            }
            admit_manager(&self.intent.borrow(), &peer).map_err(Error::other)?;
            frame::write(&mut stream, &ToManager::Http).await?;
            Ok(stream)
        };
        let stream = timeout(HANDSHAKE_TIMEOUT, open)
            .await
            .unwrap_or_else(|_| Err(Error::new(ErrorKind::TimedOut, "it does not answer")))?;

        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(Error::other)?;
        netd_support::sync::spawn(async move {
            // The caller waiting for the response gets the error too.
            let _ = connection.await;
        });
        Ok(sender)
    }
}

/// Proposes a forwarded command. Served only on the managers' port.
pub const COMMAND_PATH: &str = "/internal/command";

/// Returns the read index. Served only on the managers' port.
pub const SETTLED_PATH: &str = "/internal/settled";

/// Encodes the body of a request to [`COMMAND_PATH`].
pub(crate) fn encode_command(request: u128, command: &Command) -> std::result::Result<Vec<u8>, ApiError> {
    postcard::to_allocvec(&(request, command))
        .map_err(|e| ApiError::new(Code::Internal, format!("cannot forward a command: {e}"), ""))
}
