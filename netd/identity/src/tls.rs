//! Mutual TLS 1.3 between nodes, with certificates of the cluster's CA.
//!
//! A peer passes two checks. The handshake ([`Tls`]) verifies its certificate, and yields a [`PeerId`]. Then
//! [`admit_node`] or [`admit_manager`] compares that with the [`Intent`], the cluster's state from the managers'
//! log. A node that is joining has no certificate yet, and uses [`connect_pinned`].

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use arc_swap::ArcSwap;
use model::{
    ids::NodeId,
    intent::{Intent, Role},
};
use netd_support::sync::watch;
use netd_util::clock::since_epoch;
use rustls::{
    ClientConfig, CommonState, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme,
    client::{
        Resumption, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, ring::default_provider},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
    server::{ClientCertVerifierBuilder, NoServerSessionStorage, WebPkiClientVerifier},
    version::{TLS12, TLS13},
};
use subtle::ConstantTimeEq;
use tokio::{net::TcpStream, sync::Notify};
use tokio_rustls::{TlsAcceptor, TlsConnector, client};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::{
    IdentityError,
    ca::{SERVER_NAME, Subject, issue_time, pin_of},
    clock_skew,
    credentials::{Credentials, NodeKey},
};

/// A peer's identity. Built only from verified certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerId {
    pub cluster: String,
    pub node: NodeId,
    /// Role when the certificate was made.
    pub role: Role,
    /// The 32-byte public key.
    pub key: Vec<u8>,
    /// Certificate expiry.
    pub until: SystemTime,
}

/// Admits a peer with at least a worker's rights: the log must list its key, and its certificate must not have expired.
pub fn admit_node(intent: &Intent, peer: &PeerId) -> Result<(), IdentityError> {
    admit_node_at(intent, peer, SystemTime::now())
}

/// [`admit_node`] for a caller that supplies the time.
pub fn admit_node_at(intent: &Intent, peer: &PeerId, now: SystemTime) -> Result<(), IdentityError> {
    check_membership(intent, peer)?;
    if peer.until <= now {
        return Err(IdentityError::NotOurs("its certificate has expired"));
    }
    Ok(())
}

/// Admits a peer as a manager if both its certificate and the log agree. A demoted node keeps its old certificate for a
/// while, but has only a worker's rights.
pub fn admit_manager(intent: &Intent, peer: &PeerId) -> Result<(), IdentityError> {
    admit_node(intent, peer)?;
    check_manager_role(intent, peer)
}

/// Checks that the log lists the node with this key, ignoring expiry. For a server that was verified at the handshake.
pub(crate) fn check_membership(intent: &Intent, peer: &PeerId) -> Result<(), IdentityError> {
    if peer.cluster != intent.cluster {
        return Err(IdentityError::NotOurs("its certificate names another cluster"));
    }
    let node = intent
        .nodes
        .get(&peer.node)
        .ok_or(IdentityError::NotMember(peer.node))?;
    if node.key != peer.key {
        return Err(IdentityError::NotOurs("its key is not the one it joined with"));
    }
    Ok(())
}

/// Like [`admit_manager`], but ignores the certificate's expiry.
pub fn check_manager_role(intent: &Intent, peer: &PeerId) -> Result<(), IdentityError> {
    check_membership(intent, peer)?;
    let role = intent.nodes.get(&peer.node).map(|node| node.role);
    if peer.role != Role::Manager || role != Some(Role::Manager) {
        return Err(IdentityError::NotOurs("it is no manager"));
    }
    Ok(())
}

/// The rustls configurations for one certificate of this node.
struct Configs {
    mutual_server: Arc<ServerConfig>,
    /// Makes the client's certificate optional.
    open_server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    anonymous_client: Arc<ClientConfig>,
    roots: Arc<RootCertStore>,
    not_before: SystemTime,
    not_after: SystemTime,
}

/// This node's TLS settings. [`Tls::replace`] swaps them without closing connections.
pub struct Tls {
    configs: ArcSwap<Configs>,
    refused: Notify,
    replaced: watch::Sender<u64>,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(default_provider())
}

fn parse_certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let list: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    list.ok()
        .filter(|list| !list.is_empty())
        .ok_or(IdentityError::NotOurs("its certificate is not in PEM format"))
}

/// Collects the certificates of all these PEM texts.
fn root_store<'a>(pems: impl IntoIterator<Item = &'a str>) -> Result<Arc<RootCertStore>, IdentityError> {
    let mut store = RootCertStore::empty();
    for pem in pems {
        for root in parse_certificates(pem)? {
            store.add(root)?;
        }
    }
    Ok(Arc::new(store))
}

/// Returns the start and the end of a certificate's validity.
fn validity_period(der: &CertificateDer<'_>) -> Option<(SystemTime, SystemTime)> {
    let (_, cert) = X509Certificate::from_der(der).ok()?;
    let validity = cert.validity();
    Some((
        to_system_time(validity.not_before)?,
        to_system_time(validity.not_after)?,
    ))
}

fn server_config(
    verifier: ClientCertVerifierBuilder,
    chain: &[CertificateDer<'static>],
    key: &NodeKey,
) -> Result<Arc<ServerConfig>, IdentityError> {
    let verifier = verifier.build().map_err(|e| IdentityError::Certificate {
        what: "the CA's certificate",
        why: e.to_string(),
    })?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain.to_vec(), key.der())?;

    // No resumption: each connection presents its certificate, so a removed node is refused at once.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

impl Configs {
    fn new(credentials: &Credentials, key: &NodeKey) -> Result<Configs, IdentityError> {
        let cas = parse_certificates(&credentials.ca)?;
        let mut roots = RootCertStore::empty();
        for ca in &cas {
            roots.add(ca.clone())?;
        }
        let roots = Arc::new(roots);

        let mut chain = parse_certificates(&credentials.certificate)?;
        let (not_before, not_after) = chain
            .first()
            .and_then(validity_period)
            .ok_or(IdentityError::NotOurs("its certificate cannot be read"))?;
        // Send the CA too, because a joining node knows only its digest.
        chain.extend(cas);

        let mut client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots.clone())
            .with_client_auth_cert(chain.clone(), key.der())?;
        client.resumption = Resumption::disabled();

        let mut anonymous_client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots.clone())
            .with_no_client_auth();
        anonymous_client.resumption = Resumption::disabled();

        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
        Ok(Configs {
            mutual_server: server_config(verifier.clone(), &chain, key)?,
            open_server: server_config(verifier.allow_unauthenticated(), &chain, key)?,
            client: Arc::new(client),
            anonymous_client: Arc::new(anonymous_client),
            roots,
            not_before,
            not_after,
        })
    }
}

fn server_name() -> Result<ServerName<'static>, IdentityError> {
    ServerName::try_from(SERVER_NAME).map_err(|_| IdentityError::NotOurs("bad server name"))
}

impl Tls {
    pub fn new(credentials: &Credentials, key: &NodeKey) -> Result<Tls, IdentityError> {
        Ok(Tls {
            configs: ArcSwap::from_pointee(Configs::new(credentials, key)?),
            refused: Notify::new(),
            replaced: watch::Sender::new(0),
        })
    }

    /// Uses a new certificate or CA from now on.
    pub fn replace(&self, credentials: &Credentials, key: &NodeKey) -> Result<(), IdentityError> {
        self.configs.store(Arc::new(Configs::new(credentials, key)?));
        self.replaced.send_modify(|n| *n += 1);
        Ok(())
    }

    /// Increments with each [`Tls::replace`], after which refused connections may succeed.
    pub fn watch_replacements(&self) -> watch::Receiver<u64> {
        self.replaced.subscribe()
    }

    /// Issue and expiry times of this node's certificate.
    pub fn validity(&self) -> (SystemTime, SystemTime) {
        let configs = self.configs.load();
        (issue_time(configs.not_before, configs.not_after), configs.not_after)
    }

    pub fn not_after(&self) -> SystemTime {
        self.configs.load().not_after
    }

    /// Settings of a client that shows its certificate.
    pub fn client(&self) -> Arc<ClientConfig> {
        self.configs.load().client.clone()
    }

    /// Client settings for an external signer, which may use TLS 1.2 and another CA (PEM).
    pub(crate) fn client_of_signer(&self, ca: Option<&str>) -> Result<Arc<ClientConfig>, IdentityError> {
        let roots = match ca {
            None => self.configs.load().roots.clone(),
            Some(ca) => root_store([ca])?,
        };

        let resolver = self.client().client_auth_cert_resolver.clone();
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13, &TLS12])?
            .with_root_certificates(roots)
            .with_client_cert_resolver(resolver);
        Ok(Arc::new(config))
    }

    /// Accepts only clients with a node certificate.
    pub fn acceptor(&self) -> TlsAcceptor {
        self.configs.load().mutual_server.clone().into()
    }

    /// Also accepts clients without a valid certificate, for joining and renewal.
    pub fn open_acceptor(&self) -> TlsAcceptor {
        self.configs.load().open_server.clone().into()
    }

    /// Performs the client handshake and returns the peer's identity.
    pub async fn connect(&self, tcp: TcpStream) -> std::io::Result<(client::TlsStream<TcpStream>, PeerId)> {
        let result = handshake(self.client(), tcp).await;
        if let Err(e) = &result {
            self.record_error(e);
        }
        result
    }

    /// Like `connect`, without a client certificate.
    pub async fn connect_anonymously(&self, tcp: TcpStream) -> std::io::Result<(client::TlsStream<TcpStream>, PeerId)> {
        handshake(self.configs.load().anonymous_client.clone(), tcp).await
    }

    /// Records whether an error means that either side rejected the other's certificate. A TLS 1.3 client learns that
    /// only on its first read, so readers must call this.
    pub fn record_error(&self, e: &std::io::Error) {
        use rustls::{AlertDescription as Alert, Error::*};
        let inner = e.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>());
        let refused = match inner {
            Some(AlertReceived(alert)) => matches!(
                alert,
                Alert::UnknownCA
                    | Alert::BadCertificate
                    | Alert::CertificateExpired
                    | Alert::CertificateUnknown
                    | Alert::CertificateRequired
                    | Alert::CertificateRevoked
                    | Alert::DecryptError
            ),
            // A root that is not known here yet.
            Some(InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => true,
            _ => false,
        };
        if refused {
            self.refused.notify_one();
        }
    }

    /// Records that a peer rejected the identity or role in this node's certificate.
    pub fn record_rejection(&self) {
        self.refused.notify_one();
    }

    /// Waits until [`Tls::record_error`] or [`Tls::record_rejection`] records a rejection.
    pub async fn wait_for_rejection(&self) {
        self.refused.notified().await;
    }
}

async fn handshake(
    config: Arc<ClientConfig>,
    tcp: TcpStream,
) -> std::io::Result<(client::TlsStream<TcpStream>, PeerId)> {
    let name = server_name().map_err(std::io::Error::other)?;
    let stream = TlsConnector::from(config)
        .connect(name, tcp)
        .await
        .map_err(|e| strip_rustls_prefix(clock_skew::explain(e)))?;
    let peer = PeerId::of(stream.get_ref().1).map_err(std::io::Error::other)?;
    Ok((stream, peer))
}

/// Strips the rustls prefix from our own verifier's errors.
fn strip_rustls_prefix(e: std::io::Error) -> std::io::Error {
    match e.get_ref().and_then(|e| e.downcast_ref()) {
        Some(rustls::Error::General(ours)) => std::io::Error::other(ours.clone()),
        _ => e,
    }
}

/// Exported keying material (RFC 8446 7.5). Signing it proves possession of a key on this very connection.
pub fn channel_binding<D>(connection: &rustls::ConnectionCommon<D>) -> Result<[u8; 32], IdentityError> {
    // RFC 5705 4: labels for experiments need no registration.
    Ok(connection.export_keying_material([0; 32], b"EXPERIMENTAL netd return", None)?)
}

/// Returns the identity in a certificate chain (PEM), even if it has expired. It must chain to one of `roots` (PEM).
pub fn verify_ignoring_expiry<'a>(pem: &str, roots: impl Iterator<Item = &'a str>) -> Result<PeerId, IdentityError> {
    let chain = parse_certificates(pem)?;
    let (leaf, intermediates) = chain
        .split_first()
        .ok_or(IdentityError::NotOurs("it presented no certificate"))?;
    let peer = PeerId::read(leaf)?;

    let verifier = WebPkiClientVerifier::builder_with_provider(root_store(roots)?, provider())
        .build()
        .map_err(|_| IdentityError::NotOurs("no root certificate is known"))?;

    // Verify as of its last valid second. The caller judges the expiry.
    let last = since_epoch(peer.until);
    let last = UnixTime::since_unix_epoch(last.saturating_sub(Duration::from_secs(1)));
    verifier
        .verify_client_cert(leaf, intermediates, last)
        .map_err(|_| IdentityError::NotOurs("its certificate is from another CA"))?;
    Ok(peer)
}

/// Verifies an externally signed chain (PEM). It must lead to one of `roots`, match the subject and key, and be valid
/// now for client and server use.
pub(crate) fn check_issued<'a>(
    pem: &str,
    roots: impl Iterator<Item = &'a str>,
    subject: &Subject,
    key: &[u8],
) -> Result<(), IdentityError> {
    let chain = parse_certificates(pem)?;
    let (leaf, intermediates) = chain
        .split_first()
        .ok_or(IdentityError::NotOurs("it presented no certificate"))?;

    let peer = PeerId::read(leaf).map_err(|_| {
        IdentityError::NotOurs("it has no URI name, which cfssl 1.2 cannot make: a newer signer is needed")
    })?;
    if (&peer.cluster, peer.node, peer.role) != (&subject.cluster, subject.node, subject.role) || peer.key != key {
        return Err(IdentityError::NotOurs("it is for another node, role or key"));
    }

    let store = root_store(roots)?;
    let unusable = |_| IdentityError::NotOurs("no root certificate is known");
    let now = UnixTime::now();
    WebPkiClientVerifier::builder_with_provider(store.clone(), provider())
        .build()
        .map_err(unusable)?
        .verify_client_cert(leaf, intermediates, now)?;
    WebPkiServerVerifier::builder_with_provider(store, provider())
        .build()
        .map_err(unusable)?
        .verify_server_cert(leaf, intermediates, &server_name()?, &[], now)?;
    Ok(())
}

fn to_system_time(time: x509_parser::time::ASN1Time) -> Option<SystemTime> {
    let seconds = u64::try_from(time.timestamp()).ok()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
}

impl PeerId {
    /// The peer of a finished handshake.
    pub fn of(state: &CommonState) -> Result<PeerId, IdentityError> {
        let leaf = state
            .peer_certificates()
            .and_then(|certs| certs.first())
            .ok_or(IdentityError::NotOurs("it presented no certificate"))?;
        PeerId::read(leaf)
    }

    /// The node of a certificate whose signature was checked elsewhere.
    pub fn of_pem(pem: &str) -> Result<PeerId, IdentityError> {
        let chain = parse_certificates(pem)?;
        let leaf = chain
            .first()
            .ok_or(IdentityError::NotOurs("it presented no certificate"))?;
        PeerId::read(leaf)
    }

    /// Extracts the identity from a certificate's URI, `netd://CLUSTER/NODE/ROLE`. Verifies no signature.
    pub(crate) fn read(leaf: &CertificateDer<'_>) -> Result<PeerId, IdentityError> {
        let no_node = || IdentityError::NotOurs("its certificate names no node");
        let (_, cert) = X509Certificate::from_der(leaf).map_err(|_| no_node())?;
        let san = cert.subject_alternative_name().ok().flatten().ok_or_else(no_node)?;
        let uri = san.value.general_names.iter().find_map(|name| match name {
            GeneralName::URI(uri) => uri.strip_prefix("netd://"),
            _ => None,
        });

        let parts: Vec<&str> = uri.ok_or_else(no_node)?.split('/').collect();
        let [cluster, node, role] = parts[..] else {
            return Err(no_node());
        };
        let role = match role {
            "manager" => Role::Manager,
            "worker" => Role::Worker,
            _ => return Err(no_node()),
        };
        Ok(PeerId {
            cluster: cluster.to_owned(),
            node: node.parse().map_err(|_| no_node())?,
            role,
            key: cert.public_key().subject_public_key.data.to_vec(),
            until: to_system_time(cert.validity().not_after).ok_or_else(no_node)?,
        })
    }
}

/// Connects to a manager, knowing only the digest of its CA's certificate. Fails if the peer is not a manager.
pub async fn connect_pinned(
    addr: SocketAddr,
    pin: [u8; 32],
) -> std::io::Result<(client::TlsStream<TcpStream>, PeerId)> {
    let verifier = PinnedCa {
        pin,
        provider: provider(),
    };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(std::io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();

    let tcp = TcpStream::connect(addr).await?;
    tcp.set_nodelay(true)?;
    let (stream, peer) = handshake(Arc::new(config), tcp).await?;
    if peer.role != Role::Manager {
        return Err(std::io::Error::other(IdentityError::NotOurs("it is no manager")));
    }
    Ok((stream, peer))
}

/// Trusts the one CA whose certificate has the digest, and nothing else.
#[derive(Debug)]
struct PinnedCa {
    pin: [u8; 32],
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedCa {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let ca = chain
            .iter()
            .find(|cert| pin_of(cert).is_some_and(|pin| pin.ct_eq(&self.pin).into()))
            .ok_or_else(|| rustls::Error::General("the manager's CA does not match the token".into()))?;

        let mut roots = RootCertStore::empty();
        roots.add(ca.clone().into_owned())?;
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
            .build()
            .map_err(|e| rustls::Error::General(e.to_string()))?
            // During a CA rotation, the pinned root may only have cross-signed the signing root.
            .verify_server_cert(leaf, chain, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }

    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        None
    }
}
