//! Joins a cluster, from the side of the new node.
//!
//! 1. The node connects to a manager, and checks its CA against the hash (the *pin*) in the join token.
//! 2. It presents the token's secret and a signing request, and receives its certificate.
//! 3. It reconnects with mutual TLS, and receives the gossip keys and the *intent*, the cluster's state.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use model::{
    error::{ApiError, Code},
    intent::{Availability, Intent},
};
use netd_identity::{Credentials, IdentityError, JoinToken, NodeKey, PeerId, Tls, connect_pinned};
use netd_rpc::{
    HANDSHAKE_TIMEOUT, IntentWatch, MAX_JOIN, MAX_MESSAGE_TO_NODE, frame,
    message::{JoinAnswer, JoinRequest, ListAnswer, Opening, ToManager, ToNode, prefer_address},
};
use netd_support::sync::watch;
use netd_util::Backoff;
use rustls::pki_types::pem::PemObject;
use serde::de::DeserializeOwned;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::client::TlsStream;

use crate::dispatcher_client::{DispatcherClient, DispatcherClientConfig};

/// Timeout for admission by the log, and for the first snapshot.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// The `instance` of a stream that the manager does not check for coming from a copy of the node.
const NO_INSTANCE: u64 = 0;

const UNANSWERED_HINT: &str =
    "repeat the command; if it fails again, check the MTU of the link, and on that manager: netctl status";

/// The pauses between a node's attempts to join.
///
/// Nodes that start together also time out together. So each pause is shortened by a random share, and their next
/// attempts do not overload the manager again.
#[derive(Debug)]
pub struct JoinPauses(Backoff);

impl Default for JoinPauses {
    fn default() -> Self {
        JoinPauses(Backoff::new(Duration::from_secs(1), Duration::from_secs(30)))
    }
}

impl JoinPauses {
    pub fn next_pause(&mut self) -> Duration {
        self.0.next_delay().mul_f64(rand::random_range(0.5..1.0))
    }
}

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No manager answers, or its CA does not match the token.
    #[error("no manager of this cluster at {addr}: {why}; hint: on a manager: netctl cluster token worker")]
    Connect { addr: SocketAddr, why: String },
    #[error("the manager refuses: {0}")]
    Refused(ApiError),
    /// A manager has accepted the connection, but has not answered on it.
    #[error("the manager has not answered: {0}; hint: {UNANSWERED_HINT}")]
    Unanswered(String),
    /// The response is invalid.
    #[error("the manager's answer cannot be used: {0}; hint: run the same version of netd on all nodes")]
    Answer(String),
    /// A certificate cannot be made or used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl JoinError {
    fn timed_out() -> JoinError {
        JoinError::Unanswered(format!("it was silent for {} s", ANSWER_TIMEOUT.as_secs()))
    }

    /// Tells a refusal and a broken connection from an answer that cannot be read. Only the last suggests another release.
    fn of_stream(error: std::io::Error) -> JoinError {
        use std::io::ErrorKind::{InvalidData, Other};
        match error.downcast::<ApiError>() {
            Ok(refusal) => JoinError::Refused(refusal),
            Err(e) if matches!(e.kind(), InvalidData | Other) => JoinError::Answer(e.to_string()),
            Err(e) => JoinError::Unanswered(format!("the connection broke off ({})", e.kind())),
        }
    }
}

impl From<JoinError> for ApiError {
    fn from(e: JoinError) -> ApiError {
        match e {
            JoinError::Refused(e) => e,
            JoinError::Connect { addr, why } => ApiError::new(
                Code::Unavailable,
                format!("no manager of this cluster at {addr}: {why}"),
                "take both from a manager: netctl cluster token worker",
            ),
            JoinError::Unanswered(why) => ApiError::new(
                Code::Unavailable,
                format!("the manager has not answered: {why}"),
                UNANSWERED_HINT,
            ),
            JoinError::Answer(_) => ApiError::new(Code::Internal, e.to_string(), ""),
            JoinError::Identity(e) => e.into(),
        }
    }
}

/// The result of a join. Nothing is on disk yet, so save the credentials first.
#[derive(Debug, Clone)]
pub struct Joined {
    /// Certificate, CA, ids, gossip keys.
    pub credentials: Credentials,
    /// The whole intent, this node in it.
    pub intent: Arc<Intent>,
    /// This node's address as the manager sees it.
    pub seen: IpAddr,
    /// Managers' gossip addresses, as far as the manager knows them.
    pub gossip: Vec<SocketAddr>,
}

/// The details that a joining node sends.
#[derive(Debug, Clone, Copy)]
pub struct JoinOffer<'a> {
    pub hostname: &'a str,
    /// Its RPC address, should it become a manager.
    pub rpc: SocketAddr,
    /// Applies only to a new node.
    pub availability: Availability,
    pub behind_nat: bool,
}

/// Joins the cluster of a manager. Trying again with the same key gives the same node.
pub async fn join(
    token: &JoinToken,
    addr: SocketAddr,
    key: &NodeKey,
    offer: &JoinOffer<'_>,
) -> Result<Joined, JoinError> {
    let (mut credentials, seen, gossip) = request_certificate(token, addr, key, offer).await?;
    let tls = Tls::new(&credentials, key)?;
    let (keys, intent) = timeout(ANSWER_TIMEOUT, fetch_keys_and_intent(&tls, addr, credentials.node))
        .await
        .map_err(|_| JoinError::timed_out())?
        .map_err(JoinError::of_stream)?;
    credentials.gossip = keys;
    Ok(Joined {
        credentials,
        intent: Arc::new(intent),
        seen,
        gossip,
    })
}

/// Exchanges a token for a certificate, the first half of a join. A known key keeps its node id.
///
/// Returns the credentials without gossip keys, and the values of [`Joined::seen`] and [`Joined::gossip`].
pub async fn request_certificate(
    token: &JoinToken,
    addr: SocketAddr,
    key: &NodeKey,
    offer: &JoinOffer<'_>,
) -> Result<(Credentials, IpAddr, Vec<SocketAddr>), JoinError> {
    let (mut stream, manager) = connect_with_token(token, addr).await?;
    let request = Opening::Join(JoinRequest {
        secret: token.secret.to_vec(),
        csr: key.csr(offer.hostname)?,
        hostname: offer.hostname.to_owned(),
        rpc: Some(offer.rpc.to_string()),
        availability: offer.availability,
        behind_nat: offer.behind_nat,
        version: Some(env!("CARGO_PKG_VERSION").to_owned()),
    });
    let answer: JoinAnswer = exchange(&mut stream, &request).await?;
    if answer.cluster != manager.cluster || !matches_pin(&answer.issued.ca, token) {
        return Err(JoinError::Answer("it is for another cluster".into()));
    }

    let seen = answer.seen;
    let gossip = answer.gossip.clone();
    Ok((answer.into_credentials(addr), seen, gossip))
}

/// Asks the manager at `addr` for all managers' addresses. Read-only.
pub async fn list_managers(token: &JoinToken, addr: SocketAddr) -> Result<Vec<String>, JoinError> {
    let (mut stream, manager) = connect_with_token(token, addr).await?;
    let answer: ListAnswer = exchange(&mut stream, &Opening::List(token.secret.to_vec())).await?;
    if answer.cluster != manager.cluster {
        return Err(JoinError::Answer("it is for another cluster".into()));
    }
    Ok(prefer_address(answer.managers, addr))
}

/// Undoes a join, when a later check shows that this node cannot stay.
pub async fn leave(credentials: &Credentials, key: &NodeKey) -> Result<(), ApiError> {
    let (to_manager, _queries) = DispatcherClient::start(DispatcherClientConfig {
        me: credentials.node,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        tls: Arc::new(Tls::new(credentials, key)?),
        seed_managers: credentials
            .managers
            .iter()
            .filter_map(|address| address.parse().ok())
            .collect(),
        local: watch::channel(None).1,
        intent: IntentWatch::new(Arc::default()),
    });
    to_manager.leave().await
}

/// Connects to a manager whose CA matches the token's pin.
async fn connect_with_token(token: &JoinToken, addr: SocketAddr) -> Result<(TlsStream<TcpStream>, PeerId), JoinError> {
    match timeout(HANDSHAKE_TIMEOUT, connect_pinned(addr, token.pin)).await {
        Ok(connected) => connected.map_err(|e| connect_error(addr, e)),
        Err(_) => Err(JoinError::Connect {
            addr,
            why: format!("no answer within {} s", HANDSHAKE_TIMEOUT.as_secs()),
        }),
    }
}

/// Sends a request, and reads the manager's answer.
async fn exchange<T: DeserializeOwned>(stream: &mut TlsStream<TcpStream>, request: &Opening) -> Result<T, JoinError> {
    let round_trip = async {
        frame::write(stream, request).await?;
        frame::read::<Result<T, ApiError>>(stream, MAX_JOIN).await
    };
    timeout(ANSWER_TIMEOUT, round_trip)
        .await
        .map_err(|_| JoinError::timed_out())?
        .map_err(JoinError::of_stream)?
        .map_err(JoinError::Refused)
}

fn connect_error(addr: SocketAddr, e: std::io::Error) -> JoinError {
    match e.downcast::<IdentityError>() {
        // A wrong clock is not cured by another token.
        Ok(clock @ IdentityError::Clock { .. }) => JoinError::Identity(clock),
        Ok(other) => JoinError::Connect {
            addr,
            why: other.to_string(),
        },
        Err(e) => JoinError::Connect {
            addr,
            why: e.to_string(),
        },
    }
}

fn matches_pin(ca: &str, token: &JoinToken) -> bool {
    use ring::digest::{SHA256, digest};
    let mut roots = rustls::pki_types::CertificateDer::pem_slice_iter(ca.as_bytes());
    // During a rotation of the CA, the bundle has two roots.
    roots.any(|root| root.is_ok_and(|der| digest(&SHA256, &der).as_ref() == token.pin))
}

/// Opens a stream and reads the gossip keys and the full intent.
async fn fetch_keys_and_intent(
    tls: &Tls,
    addr: SocketAddr,
    me: model::NodeId,
) -> std::io::Result<(Vec<netd_gossip::seal::GossipKey>, Intent)> {
    let tcp = TcpStream::connect(addr).await?;
    tcp.set_nodelay(true)?;
    let (mut stream, _) = tls.connect(tcp).await?;
    let hello = ToManager::Hello {
        instance: NO_INSTANCE,
        edition: None,
        revision: 0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    frame::write(&mut stream, &hello).await?;

    let mut keys = None;
    let mut merger = None;
    loop {
        match frame::read(&mut stream, MAX_MESSAGE_TO_NODE).await? {
            ToNode::Welcome { keys: received } => keys = Some(received),
            ToNode::OwnServices(own) => merger = Some(cluster::redaction::Merger::receive(None, own)),
            ToNode::Delta(delta) => {
                let mut intent = Intent::default();
                let keys = keys.filter(|_| intent.apply(*delta));
                let intent = match merger {
                    Some(mut merger) => merger.merge(&intent, me),
                    None => Some(intent),
                };
                return keys
                    .zip(intent)
                    .ok_or_else(|| std::io::Error::other("the intent arrived incomplete"));
            }
            ToNode::Refused(e) => return Err(std::io::Error::other(e)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Error, ErrorKind};

    use super::*;

    #[test]
    fn only_an_unreadable_answer_blames_the_version() {
        let refusal = ApiError::new(Code::Forbidden, "removed", "");
        for (error, code) in [
            (JoinError::timed_out(), Code::Unavailable),
            (JoinError::of_stream(ErrorKind::UnexpectedEof.into()), Code::Unavailable),
            (JoinError::of_stream(Error::other(refusal)), Code::Forbidden),
            (JoinError::of_stream(ErrorKind::InvalidData.into()), Code::Internal),
        ] {
            assert_eq!(error.to_string().contains("version"), code == Code::Internal, "{error}");
            assert_eq!(ApiError::from(error).code, code);
        }
    }
}
