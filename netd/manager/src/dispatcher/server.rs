//! Accepts connections on the managers' port.
//!
//! A client without a certificate may send one message, to join or to replace an invalid certificate. A client with
//! one says in its first message what follows: a node's stream, Raft messages, or forwarded HTTP requests.

use std::{
    io::{Error, ErrorKind, Result},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use cluster::state::Secret;
use model::{
    error::{ApiError, Code},
    ids::NodeId,
    intent::Role,
};
use netd_identity::{Csr, PeerId, Tls, TokenLimiter, admit_manager, channel_binding};
use netd_rpc::{
    HANDSHAKE_TIMEOUT, MAX_HANDSHAKES, MAX_JOIN, MAX_STREAMS, frame,
    message::{JoinAnswer, JoinRequest, ListAnswer, Opening, ToManager},
};
use netd_util::IgnorePoison;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::timeout,
};
use tokio_rustls::server::TlsStream;

use super::{Dispatcher, backend::Newcomer, session};

/// How long to wait for a newly joined node to appear in this manager's intent.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a node's first message, in bytes.
const MAX_HELLO_LEN: usize = 4 << 10;
/// How long the log and an external signer may take to let a node in.
const JOIN_TIMEOUT: Duration = Duration::from_secs(12);
/// Pause when connections or file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The limit of a DNS name.
const MAX_HOSTNAME_LEN: usize = 253;

enum AcceptedConnection {
    /// A node of the cluster, by its certificate.
    Node(Box<TlsStream<TcpStream>>, PeerId),
    /// A client without a certificate, its message, and the TLS binding that its proof must sign.
    Anonymous(Box<TlsStream<TcpStream>>, Opening, [u8; 32]),
}

impl Dispatcher {
    /// Serves joins and streams on a socket, for ever.
    pub async fn serve(&self, listener: TcpListener, tls: Arc<Tls>) {
        let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
        let streams = Arc::new(Semaphore::new(MAX_STREAMS));
        let limiter = Arc::new(Mutex::new(TokenLimiter::default()));

        loop {
            // Never closed, so it cannot fail.
            let Ok(handshake_permit) = handshakes.clone().acquire_owned().await else {
                return;
            };
            let (tcp, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(e) => {
                    tracing::warn!(error = %e, "RPC: a connection was not accepted");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let Ok(conn_permit) = streams.clone().try_acquire_owned() else {
                tracing::warn!(%from, "RPC: {MAX_STREAMS} streams are open, one more is refused");
                continue;
            };

            let dispatcher = self.clone();
            let tls = tls.clone();
            let limiter = limiter.clone();
            netd_support::sync::spawn(async move {
                let _permit = conn_permit;
                let handshake = timeout(HANDSHAKE_TIMEOUT, dispatcher.handshake(tcp, &tls)).await;
                drop(handshake_permit);

                let ended = match handshake {
                    Ok(Ok(AcceptedConnection::Node(stream, peer))) => {
                        dispatcher.serve_member(*stream, peer, from).await
                    }
                    Ok(Ok(AcceptedConnection::Anonymous(stream, opening, tls_binding))) => {
                        let answered = dispatcher.serve_anonymous(*stream, opening, &tls_binding, from, &limiter);
                        timeout(JOIN_TIMEOUT, answered).await.unwrap_or_else(|e| Err(e.into()))
                    }
                    Ok(Err(e)) => Err(e),
                    Err(_) => Err(Error::other("the handshake took too long")),
                };
                if let Err(e) = ended {
                    tracing::debug!(%from, error = %e, "RPC: a connection ended");
                }
            });
        }
    }

    /// Performs the handshake. A client without a certificate may send exactly one message.
    async fn handshake(&self, tcp: TcpStream, tls: &Tls) -> Result<AcceptedConnection> {
        tcp.set_nodelay(true)?;
        let mut stream = tls.open_acceptor().accept(tcp).await?;
        if stream.get_ref().1.peer_certificates().is_some() {
            let peer = PeerId::of(stream.get_ref().1).map_err(Error::other)?;
            return Ok(AcceptedConnection::Node(Box::new(stream), peer));
        }

        let tls_binding = channel_binding(stream.get_ref().1).map_err(Error::other)?;
        let opening = frame::read(&mut stream, MAX_JOIN).await?;
        Ok(AcceptedConnection::Anonymous(Box::new(stream), opening, tls_binding))
    }

    /// Answers a client without a certificate.
    async fn serve_anonymous(
        &self,
        mut stream: TlsStream<TcpStream>,
        opening: Opening,
        tls_binding: &[u8],
        from: SocketAddr,
        limiter: &Mutex<TokenLimiter>,
    ) -> Result<()> {
        let answer = match opening {
            Opening::Join(request) => self.join(request, from.ip(), limiter).await,
            Opening::Return(request) => self.reissue_certificate(request, tls_binding, from.ip(), limiter).await,
            Opening::List(secret) => {
                let answer = self.list(&secret, from.ip(), limiter);
                frame::write(&mut stream, &answer).await?;
                return tokio::io::AsyncWriteExt::shutdown(&mut stream).await;
            }
        };
        if let Err(e) = &answer {
            tracing::warn!(%from, error = %e, "a node was refused");
        }
        frame::write(&mut stream, &answer).await?;
        tokio::io::AsyncWriteExt::shutdown(&mut stream).await
    }

    /// Returns the role that a token grants. Wrong tokens count towards the rate limit.
    fn check_token(
        &self,
        secret: &[u8],
        from: IpAddr,
        limiter: &Mutex<TokenLimiter>,
    ) -> std::result::Result<Role, ApiError> {
        let limiter = || limiter.lock().ignore_poison();
        if !limiter().allows_attempt(Instant::now(), from) {
            return Err(ApiError::new(
                Code::Unavailable,
                "too many wrong tokens were tried",
                "again in a minute, with the token of netctl cluster token worker",
            ));
        }
        self.backend.secrets()?.role_of(secret).ok_or_else(|| {
            limiter().record_failure(Instant::now(), from);
            ApiError::new(
                Code::Forbidden,
                "the token's secret is not valid, or not any more",
                "on a manager: netctl cluster token worker",
            )
        })
    }

    /// Lists the managers for a client with a valid token.
    fn list(
        &self,
        secret: &[u8],
        from: IpAddr,
        limiter: &Mutex<TokenLimiter>,
    ) -> std::result::Result<ListAnswer, ApiError> {
        self.check_token(secret, from, limiter)?;
        let intent = self.backend.intent().borrow().clone();
        let managers = intent.nodes.values().filter(|n| n.role == Role::Manager);
        Ok(ListAnswer {
            cluster: intent.cluster.clone(),
            managers: managers.filter_map(|n| n.rpc.clone()).collect(),
        })
    }

    /// Adds a node with a valid token to the cluster, and issues its certificate.
    async fn join(
        &self,
        request: JoinRequest,
        from: IpAddr,
        limiter: &Mutex<TokenLimiter>,
    ) -> std::result::Result<JoinAnswer, ApiError> {
        let role = self.check_token(&request.secret, from, limiter)?;
        let csr = Csr::parse(&request.csr)?;
        let hostname = &request.hostname;
        if !(1..=MAX_HOSTNAME_LEN).contains(&hostname.len()) || !hostname.chars().all(|c| c.is_ascii_graphic()) {
            return Err(ApiError::new(
                Code::Invalid,
                "the host name is empty, too long, or has invalid characters",
                "node.name in netd's configuration",
            ));
        }

        let newcomer = Newcomer {
            secret: Secret(request.secret),
            hostname: request.hostname,
            role,
            key: csr.key().to_vec(),
            rpc: if role == Role::Manager { request.rpc } else { None },
            availability: request.availability,
            version: request.version,
            behind_nat: request.behind_nat,
        };
        let node = self.backend.add_node(newcomer).await?;

        let intent = self.backend.intent().borrow().clone();
        // The role in the log overrides the token's.
        let role = intent.nodes.get(&node).map_or(role, |n| n.role);
        let issued = self.backend.certify(csr, node, role).await?;

        let managers = || intent.nodes.iter().filter(|(_, n)| n.role == Role::Manager);
        tracing::info!(%node, %from, ?role, "a node has joined");
        Ok(JoinAnswer {
            cluster: intent.cluster.clone(),
            node,
            issued,
            gossip: managers().filter_map(|(id, _)| self.backend.gossip_of(*id)).collect(),
            managers: managers().filter_map(|(_, n)| n.rpc.clone()).collect(),
            seen: from.to_canonical(),
        })
    }

    /// Serves a client with a certificate, in the protocol that its first message selects.
    async fn serve_member(&self, mut stream: TlsStream<TcpStream>, peer: PeerId, from: SocketAddr) -> Result<()> {
        match timeout(HANDSHAKE_TIMEOUT, frame::read(&mut stream, MAX_HELLO_LEN)).await?? {
            ToManager::Hello {
                revision,
                version,
                instance,
                edition,
            } => {
                self.wait_for(peer.node).await;
                let is_member = netd_identity::admit_node(&self.backend.intent().borrow(), &peer).is_ok();
                if is_member && let Err(refusal) = self.refuse_copy(peer.node, instance, from).await {
                    let refuse = async {
                        frame::write(&mut stream, &netd_rpc::message::ToNode::Refused(refusal)).await?;
                        // Closing with an unread report would reset the connection, and could lose the refusal.
                        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
                    };
                    return timeout(HANDSHAKE_TIMEOUT, refuse).await?;
                }
                session::serve(
                    self,
                    stream,
                    peer.node,
                    Some(peer),
                    Some(from),
                    (revision, edition),
                    version,
                )
                .await
            }
            // The transport's refusal includes the revision, since the peer may be a manager from before a recovery.
            ToManager::Raft { from, to } => self.backend.raft(stream, peer, from, to).await,
            ToManager::Http => {
                self.require_manager(&peer)?;
                self.backend.http(stream, peer).await
            }
            _ => Err(Error::new(
                ErrorKind::InvalidData,
                "the first message is not a greeting",
            )),
        }
    }

    /// Refuses a peer that is no manager. Each later request is checked again, since the role may change.
    fn require_manager(&self, peer: &PeerId) -> Result<()> {
        let intent = self.backend.intent().borrow().clone();
        admit_manager(&intent, peer).map_err(Error::other)
    }

    /// Waits briefly for the intent to list a node. The stream checks the outcome.
    async fn wait_for(&self, node: NodeId) {
        let mut intent = self.backend.intent();
        let known = intent.wait_for(|i| i.nodes.contains_key(&node));
        let _ = timeout(CATCH_UP_TIMEOUT, known).await;
    }
}
