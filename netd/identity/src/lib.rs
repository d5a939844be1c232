//! Node identity: keys, the cluster's CA, join tokens and TLS.
//!
//! Each node creates one permanent Ed25519 key ([`NodeKey`]) before it joins. The key signs its gossip,
//! certificate requests and TLS handshakes. The CA certifies a URI such as `netd://<cluster>/n3/worker`. A peer
//! is accepted only if the cluster's replicated state also lists that key and role, so a valid certificate does
//! not help a removed or demoted node.
//!
//! - On every node: [`Credentials`] and the [`Vault`] that stores them, [`Tls`] and [`WireguardKeys`].
//! - On managers: [`ClusterSecrets`] with the CA's [`Root`], and the [`CertificateSigner`].
//! - For joining: [`JoinToken`] and [`connect_pinned`].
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

use model::{ids::NodeId, problem::Problem, reasons::ErrorReason};

pub use ca::{CERTIFICATE_LIFETIME, Csr, Root, Subject, fingerprint, fingerprints};
pub use clock_skew::is_clock_skew;
pub use cluster::key_rotation::{Holding, RotationStep};
pub use cluster_secrets::ClusterSecrets;
pub use credentials::{Credentials, Issued, NodeKey};
pub use external_signer::CertificateSigner;
pub use join_token::{JoinToken, TokenLimiter, read_token};
pub use tls::{
    PeerId, Tls, admit_manager, admit_node, admit_node_at, channel_binding, check_manager_role, connect_pinned,
    verify_ignoring_expiry,
};
pub use vault::{LOG_KEY, LockedNode, UnlockKey, Vault};
pub use wireguard_keys::WireguardKeys;

/// An error of this package. Its `Display` form includes a hint for the user.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.describe())]
pub enum IdentityError {
    /// The key or certificate on disk cannot be used.
    Disk { path: std::path::PathBuf, why: String },
    /// A file cannot be replaced. Its old content is intact.
    DiskFull(std::path::PathBuf),
    /// A malformed join token.
    Token(&'static str),
    /// Key, request or certificate cannot be made or read.
    Certificate {
        /// The operation that failed.
        what: &'static str,
        why: String,
    },
    /// rustls rejects the configuration.
    Tls(#[from] rustls::Error),
    /// The peer shows no certificate of this cluster.
    NotOurs(&'static str),
    /// This host's clock is wrong, or that of the certificate's issuer.
    Clock {
        /// Local time.
        local_time: String,
        /// How the certificate's validity period contradicts it.
        validity: String,
    },
    /// The peer was removed, or is not known yet.
    NotMember(NodeId),
    /// A different node answered than the one dialled.
    Other { want: NodeId, got: NodeId },
    /// The managers' secrets cannot be decoded.
    Secrets { what: String, why: String },
    /// A CA rotation is already running, or the new root is the current one.
    RotationUnderWay,
    /// An external signer did not sign.
    ExternalSigner {
        url: String,
        /// The cause, which may have a hint of its own.
        why: Box<Problem>,
    },
    /// The certificate expired this many days ago, which is too long for a renewal.
    TooOld(u64),
    /// This manager's secrets are sealed.
    Locked,
    /// A malformed unlock key.
    UnlockKey(&'static str),
    /// The wrong unlock key.
    WrongKey {
        /// Name of the required key.
        want: String,
        /// Name of the given key.
        got: String,
    },
    /// The kernel supplied no random bytes, or a cipher could not be used.
    Random,
}

impl IdentityError {
    /// Returns the message and the hint for the user.
    fn describe(&self) -> Problem {
        match self {
            Self::Disk { path, why } => Problem::new(
                format!("{}: {why}", path.display()),
                "restore the state directory, or remove it and join again",
            ),
            Self::DiskFull(path) => Problem::new(
                format!("cannot write {}: the disk is full", path.display()),
                "free some space",
            ),
            Self::Token(why) => Problem::new(format!("the token {why}"), "on a manager: netctl cluster token worker"),
            Self::Certificate { what, why } => Problem::new(format!("{what}: {why}"), "join again with a new token"),
            Self::Tls(why) => Problem::new(format!("TLS cannot be set up: {why}"), "join again with a new token"),
            Self::NotOurs(why) => Problem::new(
                format!("the peer is not a node of this cluster: {why}"),
                "netctl cluster members",
            ),
            Self::Clock { local_time, validity } => Problem::new(
                format!(
                    "this host's clock says {local_time}, and the certificate of the other node {validity}: one clock is wrong"
                ),
                "timedatectl set-ntp true",
            ),
            Self::NotMember(node) => Problem::new(
                format!("{node} is not in the cluster"),
                "a removed node joins again as a new one: netctl node ls",
            ),
            Self::Other { want, got } => Problem::new(
                format!("expected {want}, but {got} answered"),
                "an address may be used twice: netctl cluster members",
            ),
            Self::Secrets { what, why } => Problem::new(
                format!("the managers' secrets cannot be read: {what}: {why}"),
                "run the same version of netd on all managers",
            ),
            Self::RotationUnderWay => Problem::new(
                "the CA is being changed already, or the new CA equals the current one",
                "netctl cluster ca show",
            ),
            Self::ExternalSigner { url, why } => why
                .clone()
                .context(format_args!("the external signer {url} did not sign"))
                .and_remedy("the signer's log may tell more: netctl cluster inspect"),
            Self::TooOld(days) => Problem::new(
                format!("its certificate expired {days} days ago"),
                "on that node: netctl cluster renew TOKEN ADDR",
            ),
            Self::Locked => Problem::new(
                "this manager is locked: its keys are sealed, and it has not been given the key \
                 since it started. Its tasks keep their traffic, and it gets no new tasks",
                "netctl cluster unlock",
            ),
            Self::UnlockKey(why) => Problem::new(
                format!("the unlock key {why}"),
                "on a manager that is not locked: netctl cluster unlock-key",
            ),
            Self::WrongKey { got, want } => Problem::new(
                format!("the key {got} does not open this manager, which was sealed with key {want}"),
                "use the key of before its last change, or on a manager that is not locked: netctl cluster unlock-key",
            ),
            Self::Random => Problem::new("the kernel returned no random bytes", "look at the host's log"),
        }
    }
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
            IdentityError::RotationUnderWay => model::Code::Conflict,
            IdentityError::Locked => model::Code::Locked,
            IdentityError::ExternalSigner { .. } | IdentityError::Clock { .. } => model::Code::Unavailable,
            _ => model::Code::Internal,
        };

        let error = e.describe().into_error(code);
        match e {
            IdentityError::RotationUnderWay => error.because("wrong_state").about("cluster", "self"),
            IdentityError::Token(_) => error.because(ErrorReason::BadToken.as_str()),
            IdentityError::Clock { .. } => error.because(ErrorReason::ClockSkew.as_str()),
            _ => error,
        }
    }
}

/// Returns cryptographically secure random bytes.
pub fn random<const N: usize>() -> Result<[u8; N], IdentityError> {
    let mut out = [0; N];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut out).map_err(|_| IdentityError::Random)?;
    Ok(out)
}

/// Returns a function for `map_err` that attributes an error of rcgen to `what`.
fn certificate_error(what: &'static str) -> impl Fn(rcgen::Error) -> IdentityError {
    move |e| IdentityError::Certificate {
        what,
        why: e.to_string(),
    }
}
