//! Requests and answers about join tokens, certificates and keys.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::intent::Role;

/// `GET /v1/cluster/token?role=ROLE`: the join token of a role, `worker` or `manager`.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TokenAnswer {
    /// The join token. It is secret.
    pub token: String,
    /// Address at which nodes join, `ip:port`.
    pub addr: String,
}

impl std::fmt::Debug for TokenAnswer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The other field is secret.
        f.debug_struct("TokenAnswer")
            .field("addr", &self.addr)
            .finish_non_exhaustive()
    }
}

/// `POST /v1/cluster/token`: replaces the join token of a role. The old one stops working. The answer is a
/// `TokenAnswer`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TokenRotate {
    /// Role whose token is replaced.
    pub role: Role,
}

/// `POST /v1/cluster/renew`: authenticates this node with a join token, for when its certificate has expired too long
/// ago to be renewed. The node keeps its id, tasks and state.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterRenew {
    /// Join token of the node's role.
    pub token: String,
    /// Address of a manager, `ip[:port]`.
    pub addr: String,
}

impl std::fmt::Debug for ClusterRenew {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The other field is secret.
        f.debug_struct("ClusterRenew")
            .field("addr", &self.addr)
            .finish_non_exhaustive()
    }
}

/// `GET /v1/cluster/custody`: state of the CA, the gossip keys and the nodes' certificates.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CustodyView {
    /// The certificate authority.
    pub ca: CaView,
    /// The gossip keys.
    pub gossip: GossipKeysView,
    /// Whether the managers' disks are sealed with the unlock key.
    pub autolock: bool,
    /// Expiry of the certificates that connected nodes have reported, in seconds since 1970.
    pub certificates: BTreeMap<NodeId, u64>,
}

/// State of the certificate authority.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CaView {
    /// Root that signs new certificates.
    pub signs: RootView,
    /// Roots that nodes trust: two during a rotation, else one.
    pub trusted: Vec<RootView>,
    /// Phase of a rotation. `trust`: nodes learn to trust the new root. `renew`: nodes get certificates from it. Null:
    /// no rotation.
    pub phase: Option<String>,
    /// Seconds since the phase began.
    pub since_s: Option<u64>,
    /// Nodes that the phase waits for. It does not wait for dead nodes; they renew their certificates when they return.
    pub waits_for: Vec<NodeId>,
}

/// A root certificate.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RootView {
    /// SHA-256 of the certificate, hexadecimal.
    pub fingerprint: String,
    /// Whether the managers hold its private key; if not, an external signer does.
    pub key_here: bool,
}

/// State of the gossip keys.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GossipKeysView {
    /// Key numbers. The first one encrypts; all of them decrypt.
    pub keys: Vec<u32>,
    /// Phase of a rotation. `receive`: nodes learn to decrypt with the new key. `send`: nodes encrypt with it. Null: no
    /// rotation.
    pub phase: Option<String>,
    /// Age of the newest key, in seconds of log time.
    pub age_s: u64,
    /// Nodes that the rotation waits for.
    pub waits_for: Vec<NodeId>,
}

/// `POST /v1/cluster/ca/rotate`: replaces the root certificate.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct CaRotate {
    /// New root certificate (PEM). Default: the managers create a new root.
    pub ca_cert: Option<String>,
    /// Its private key (PEM, not encrypted). Default: an external signer holds it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_key: Option<String>,
}

impl std::fmt::Debug for CaRotate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The key is secret.
        f.debug_struct("CaRotate")
            .field("ca_cert", &self.ca_cert)
            .finish_non_exhaustive()
    }
}

/// Longest text that a user may paste to give a secret, bytes. It leaves room for notes around the secret.
pub const MAX_SECRET_TEXT: usize = 4096;

/// `POST /v1/cluster/unlock`: unlocks a manager that restarted with `autolock`.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterUnlock {
    /// The unlock key.
    pub key: String,
}

impl std::fmt::Debug for ClusterUnlock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The key is secret.
        f.debug_struct("ClusterUnlock").finish_non_exhaustive()
    }
}

/// Answer to `GET /v1/cluster/unlock-key`, and to `POST` of the same path, which replaces the key.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnlockKeyAnswer {
    /// Key that unlocks managers after a restart.
    pub key: String,
}

impl std::fmt::Debug for UnlockKeyAnswer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UnlockKeyAnswer").finish_non_exhaustive()
    }
}
