//! Node identity: keys, the cluster's CA, join tokens and TLS.
//!
//! Each node creates one permanent Ed25519 key ([`NodeKey`]) before it joins. The key signs its rows, certificate
//! requests and TLS handshakes. The CA certifies `netd://<cluster>/n3/worker`. A peer is accepted only if the intent
//! also lists that key and role, so a valid certificate does not help a removed or demoted node.
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

mod ca;
mod clock_skew;
mod cluster_secrets;
mod credentials;
mod external_signer;
mod join_token;
#[cfg(test)]
mod tests;
mod tls;
mod vault;
mod wireguard_keys;

use model::ids::NodeId;

pub use ca::{CERTIFICATE_LIFE, Csr, Root, Subject, fingerprint};
pub use cluster::key_rotation::{Holding, RotationStep};
pub use cluster_secrets::ClusterSecrets;
pub use credentials::{Credentials, Issued, NodeKey};
pub use external_signer::CertificateSigner;
pub use join_token::{JoinToken, TokenLimiter, read_token};
pub use tls::{PeerId, Tls, admit_manager, admit_node, admit_node_at, binding, connect_pinned, former, manages};
pub use vault::{LOG_KEY, LockedNode, UnlockKey, Vault};
pub use wireguard_keys::WireguardKeys;

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The key or certificate on disk cannot be used.
    #[error("{path}: {why}; hint: restore the state directory, or remove it and join again")]
    Disk { path: std::path::PathBuf, why: String },
    /// A file cannot be replaced. Its old content is intact.
    #[error("cannot write {0}: the disk is full; hint: free some space")]
    DiskFull(std::path::PathBuf),
    /// A malformed join token.
    #[error("the token {0}; hint: on a manager: netctl cluster token worker")]
    Token(&'static str),
    /// Key, request or certificate cannot be made or read.
    #[error("{what}: {why}; hint: join again with a new token")]
    Certificate {
        /// The operation that failed.
        what: &'static str,
        why: String,
    },
    /// rustls rejects the configuration.
    #[error("TLS cannot be set up: {0}; hint: join again with a new token")]
    Tls(#[from] rustls::Error),
    /// The peer shows no certificate of this cluster.
    #[error("the peer is not a node of this cluster: {0}; try: netctl cluster members")]
    NotOurs(&'static str),
    /// This host's clock is wrong, or that of the certificate's issuer.
    #[error(
        "this host's clock says {here}, and the certificate of the other node {there}: one clock is wrong; try: timedatectl set-ntp true"
    )]
    Clock {
        /// Local time.
        here: String,
        /// How the certificate's validity period contradicts it.
        there: String,
    },
    /// The peer was removed, or is not known yet.
    #[error("{0} is not in the cluster; hint: a removed node joins again as a new one: netctl node ls")]
    NotMember(NodeId),
    /// A different node answered than the one dialled.
    #[error("expected {want}, but {got} answered; hint: an address may be used twice: netctl cluster members")]
    Other { want: NodeId, got: NodeId },
    /// The managers' secrets cannot be decoded.
    #[error("the managers' secrets cannot be read: {what}: {why}; hint: run the same version of netd on all managers")]
    Secrets { what: String, why: String },
    /// A CA rotation is already running, or the new root is the current one.
    #[error("the CA is being changed already, or the new CA equals the current one; try: netctl cluster ca show")]
    UnderWay,
    /// An external signer did not sign.
    #[error(
        "the external signer {url} did not sign: {why}; hint: the signer's log may tell more: netctl cluster inspect"
    )]
    Outside { url: String, why: String },
    /// The certificate expired too long ago to be renewed.
    #[error("its certificate expired {0} days ago; hint: on that node: netctl cluster renew TOKEN ADDR")]
    TooOld(u64),
    /// This manager's secrets are sealed.
    #[error(
        "this manager is locked: its keys are sealed, and it has not been given the key since it started. Its tasks keep their traffic, and it gets no new tasks; try: netctl cluster unlock"
    )]
    Locked,
    /// A malformed unlock key.
    #[error("the unlock key {0}; hint: on a manager that is not locked: netctl cluster unlock-key")]
    UnlockKey(&'static str),
    /// The wrong unlock key.
    #[error(
        "the key {got} does not open this manager, which was sealed with key {want}; hint: use the key of before its last change, or on a manager that is not locked: netctl cluster unlock-key"
    )]
    WrongKey {
        /// Name of the required key.
        want: String,
        /// Name of the given key.
        got: String,
    },
    #[error("the kernel returned no random bytes; hint: look at the host's log")]
    Random,
}

impl From<IdentityError> for model::ApiError {
    fn from(e: IdentityError) -> Self {
        let code = match &e {
            IdentityError::Token(_) | IdentityError::Certificate { .. } | IdentityError::UnlockKey(_) => {
                model::Code::Invalid
            }
            IdentityError::NotOurs(_)
            | IdentityError::NotMember(_)
            | IdentityError::TooOld(_)
            | IdentityError::WrongKey { .. } => model::Code::Forbidden,
            IdentityError::UnderWay => model::Code::Conflict,
            IdentityError::Locked => model::Code::Locked,
            IdentityError::Outside { .. } | IdentityError::Clock { .. } => model::Code::Unavailable,
            _ => model::Code::Internal,
        };
        // The text carries its own hint.
        let text = e.to_string();
        let (message, hint) = model::hint::split(&text);
        let error = model::ApiError::new(code, message, hint);
        match e {
            IdentityError::UnderWay => error.because("wrong_state").about("cluster", "self"),
            _ => error,
        }
    }
}

pub fn random<const N: usize>() -> Result<[u8; N], IdentityError> {
    let mut out = [0; N];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut out).map_err(|_| IdentityError::Random)?;
    Ok(out)
}

fn certificate(what: &'static str) -> impl Fn(rcgen::Error) -> IdentityError {
    move |e| IdentityError::Certificate {
        what,
        why: e.to_string(),
    }
}
