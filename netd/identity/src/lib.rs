//! Who a node is, and how it proves that: its key, the cluster's CA, tokens to join with, and TLS between nodes.
//!
//! One Ed25519 key per node, made before it joins and kept for ever ([`NodeKey`]), signs its rows, its certificates'
//! requests and its TLS handshakes. The CA (in the managers' [`ClusterSecrets`]) certifies `netd://<cluster>/n3/worker`.
//! A peer counts as node n3 when its certificate says so AND the intent holds this very key and role for n3 ([`admit`]):
//! so a removed or demoted node is refused although its certificate is still valid.
#![allow(clippy::disallowed_methods, reason = "a shell may ask the clock")]
#![allow(clippy::disallowed_types, reason = "no decision is taken here")]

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

use model::ids::NodeId;

pub use ca::{CERTIFICATE_LIFE, Csr, Root, Subject, fingerprint};
pub use cluster::key_rotation::{Holding, RotationStep};
pub use cluster_secrets::ClusterSecrets;
pub use credentials::{Credentials, Issued, NodeKey};
pub use external_signer::CertificateSigner;
pub use join_token::{JoinToken, TokenLimiter, read_token};
pub use tls::{PeerId, Tls, admit_manager, admit_node, admit_node_at, binding, connect_pinned, former, manages};
pub use vault::{LOG_KEY, LockedNode, UnlockKey, Vault};

/// What goes wrong with identities.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The key or certificate on disk cannot be used.
    #[error("{path}: {why}; hint: restore the state directory, or remove it and join again")]
    Disk {
        /// File.
        path: std::path::PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// A token does not read as one.
    #[error("the token {0}; hint: on a manager: netctl cluster token worker")]
    Token(&'static str),
    /// Key, request or certificate cannot be made or read.
    #[error("{what}: {why}; hint: join again with a new token")]
    Certificate {
        /// What was being done.
        what: &'static str,
        /// Cause.
        why: String,
    },
    /// TLS refuses its settings.
    #[error("TLS cannot be set up: {0}; hint: join again with a new token")]
    Tls(#[from] rustls::Error),
    /// The peer shows no certificate of this cluster.
    #[error("the peer is no node of this cluster: {0}; try: netctl cluster members")]
    NotOurs(&'static str),
    /// This host's clock, or the one of whoever made the peer's certificate, is wrong.
    #[error(
        "this host's clock says {here}, and the certificate of the other node {there}: one clock is wrong; try: timedatectl set-ntp true"
    )]
    Clock {
        /// Time here.
        here: String,
        /// How the certificate's life contradicts it.
        there: String,
    },
    /// The peer was removed, or is not known yet.
    #[error("{0} is not in the cluster; hint: a removed node joins again as a new one: netctl node ls")]
    NotMember(NodeId),
    /// Another node answers than the one that was called.
    #[error("{want} was called, {got} answers; hint: an address may be used twice: netctl cluster members")]
    Other {
        /// Called.
        want: NodeId,
        /// Answers.
        got: NodeId,
    },
    /// What managers keep secret does not read.
    #[error("the managers' secrets cannot be read: {what}: {why}; hint: run the same version of netd on all managers")]
    Secrets {
        /// Which part.
        what: String,
        /// Cause.
        why: String,
    },
    /// A change of the CA while one is under way, or to the same root.
    #[error("the CA is being changed already, or is this one; try: netctl cluster ca show")]
    UnderWay,
    /// An external signer did not sign.
    #[error(
        "the external signer {url} did not sign: {why}; hint: the signer's log may tell more: netctl cluster inspect"
    )]
    Outside {
        /// Which.
        url: String,
        /// Cause.
        why: String,
    },
    /// The certificate that a node trades in is too old.
    #[error("its certificate ended {0} days ago; hint: on that node: netctl cluster renew TOKEN ADDR")]
    TooOld(u64),
    /// This manager's secrets are sealed.
    #[error(
        "this manager is locked: its keys are sealed, and it has not been given the key since it started; try: netctl cluster unlock"
    )]
    Locked,
    /// An unlock key does not read as one.
    #[error("the unlock key {0}; hint: on a manager that is not locked: netctl cluster unlock-key")]
    UnlockKey(&'static str),
    /// Another unlock key is needed.
    #[error(
        "the key {got} does not open this manager, which was sealed with key {want}; hint: use the key of before its last change, or on a manager that is not locked: netctl cluster unlock-key"
    )]
    WrongKey {
        /// Name of the right one.
        want: String,
        /// Name of the one that was given.
        got: String,
    },
    /// Randomness is missing.
    #[error("the kernel gives no random octets; hint: look at the host's log")]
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
        model::ApiError::new(code, message, hint)
    }
}

/// Random octets.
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
