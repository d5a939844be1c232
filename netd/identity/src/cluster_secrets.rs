//! The secrets that the managers replicate in their Raft log: the CA, join tokens, gossip keys and the unlock key.
//!
//! [`cluster::key_rotation`] decides the steps of a rotation; this module adds the certificates and the randomness.

use std::{collections::BTreeMap, ops::Deref, time::Duration};

use cluster::{
    key_rotation::{CA_SECRET, CaRoots, GOSSIP_SECRET, GossipKeys, KeyRotation, RootCertificate, RotationStep},
    state::{TOKEN_MANAGER, TOKEN_WORKER},
};
use model::intent::{Role, Trust};
use netd_gossip::seal::MAX_KEYS;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

use crate::{
    IdentityError,
    ca::{Csr, Root, Subject},
    credentials::Issued,
    join_token::{JoinToken, SECRET_BYTES},
    random,
    vault::UnlockKey,
};

/// Name of the unlock key among the managers' secrets.
const UNLOCK_SECRET: &str = "unlock";

impl RootCertificate for Root {
    fn cert(&self) -> &str {
        Root::cert(self)
    }

    fn fingerprint(&self) -> String {
        Root::fingerprint(self)
    }

    fn without_key(self) -> Root {
        Root::without_key(self)
    }
}

/// The CA: its roots, and the operations that need their keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ca(CaRoots<Root>);

impl Deref for Ca {
    type Target = CaRoots<Root>;

    fn deref(&self) -> &CaRoots<Root> {
        &self.0
    }
}

impl Ca {
    fn create(cluster: &str) -> Result<Ca, IdentityError> {
        Ok(Ca(CaRoots::new(Root::create(cluster, 1)?)))
    }

    /// Starts a rotation to the `given` root, or to a generated one. Fails if a rotation is already running.
    pub fn begin_rotation(&mut self, cluster: &str, given: Option<Root>, now_ms: u64) -> Result<(), IdentityError> {
        let new = match given {
            Some(root) => root,
            None => Root::create(cluster, self.next_number())?,
        };

        // Cross-signing needs the old key. Without it, nodes that miss the rotation need a token to return.
        let cross_certificate = if self.root().has_key() {
            Some(self.root().cross_sign(&new)?)
        } else {
            None
        };
        if !self.0.rotate_to(new, cross_certificate, now_ms) {
            return Err(IdentityError::RotationUnderWay);
        }
        Ok(())
    }

    /// Trusted roots in one PEM.
    pub fn bundle(&self) -> String {
        self.trusted().into_iter().map(Root::cert).collect()
    }

    /// Bundles a node's certificate (PEM) with the CA's certificates.
    pub fn attach_chain(&self, certificate: &str, role: Role) -> Issued {
        let chain = std::iter::once(certificate).chain(self.crosses().iter().map(String::as_str));
        Issued {
            certificate: chain.collect(),
            ca: self.bundle(),
            issuer: self.root().fingerprint(),
            role,
        }
    }

    /// Signs a node's certificate. Fails where an external signer keeps the key.
    pub fn sign(&self, csr: &Csr, subject: &Subject, lifetime: Duration) -> Result<Issued, IdentityError> {
        Ok(self.attach_chain(&self.root().sign(csr, subject, lifetime)?, subject.role))
    }
}

/// Secrets that only managers hold.
#[derive(Clone)]
pub struct ClusterSecrets {
    pub ca: Ca,
    pub gossip: GossipKeys,
    /// Seals the managers' disks; `None` without autolock.
    pub unlock: Option<UnlockKey>,
    /// The secret part of the workers' join token.
    worker: [u8; SECRET_BYTES],
    /// The secret part of the managers' join token.
    manager: [u8; SECRET_BYTES],
}

impl std::fmt::Debug for ClusterSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterSecrets").finish_non_exhaustive()
    }
}

impl ClusterSecrets {
    /// New secrets for a new cluster.
    pub fn create(cluster: &str) -> Result<Self, IdentityError> {
        Ok(ClusterSecrets {
            ca: Ca::create(cluster)?,
            gossip: GossipKeys::new(random()?),
            unlock: None,
            worker: random()?,
            manager: random()?,
        })
    }

    /// Encodes the secrets by name, for the log. `None` marks an absent one.
    pub fn to_map(&self) -> Result<BTreeMap<String, Option<Vec<u8>>>, IdentityError> {
        let map = [
            (CA_SECRET, Some(encode_json(&self.ca)?)),
            (GOSSIP_SECRET, Some(encode_json(&self.gossip)?)),
            (TOKEN_WORKER, Some(self.worker.to_vec())),
            (TOKEN_MANAGER, Some(self.manager.to_vec())),
            (UNLOCK_SECRET, self.unlock.as_ref().map(|key| key.octets().to_vec())),
        ];
        Ok(map.map(|(name, value)| (name.to_owned(), value)).into())
    }

    /// Decodes the output of [`Self::to_map`]. `get` looks up a secret by its name.
    pub fn from_map<'a>(get: impl Fn(&str) -> Option<&'a [u8]>) -> Result<Self, IdentityError> {
        let require = |name| get(name).ok_or_else(|| unreadable(name, "it is missing"));

        let gossip: GossipKeys = decode_json(GOSSIP_SECRET, require(GOSSIP_SECRET)?)?;
        if gossip.keys().is_empty() || gossip.keys().len() > MAX_KEYS {
            return Err(unreadable(GOSSIP_SECRET, "there is no key"));
        }

        Ok(ClusterSecrets {
            ca: decode_json(CA_SECRET, require(CA_SECRET)?)?,
            gossip,
            unlock: match get(UNLOCK_SECRET) {
                Some(bytes) => Some(UnlockKey::from_octets(decode_array(UNLOCK_SECRET, bytes)?)),
                None => None,
            },
            worker: decode_array(TOKEN_WORKER, require(TOKEN_WORKER)?)?,
            manager: decode_array(TOKEN_MANAGER, require(TOKEN_MANAGER)?)?,
        })
    }

    /// The public part, which all nodes receive.
    pub fn trust(&self) -> Trust {
        self.rotation().trust()
    }

    pub fn rotation(&self) -> KeyRotation<'_, Root> {
        KeyRotation {
            ca: &self.ca,
            gossip: &self.gossip,
        }
    }

    /// Takes a step that [`KeyRotation::next_step`] returned.
    pub fn step(&mut self, step: RotationStep, removed_at: u64, now_ms: u64) -> Result<(), IdentityError> {
        step.apply(&mut self.ca.0, &mut self.gossip, removed_at, now_ms, random()?);
        Ok(())
    }

    /// The join token for a role.
    pub fn token(&self, role: Role) -> Result<JoinToken, IdentityError> {
        Ok(JoinToken {
            pin: self.ca.root().pin()?,
            secret: match role {
                Role::Worker => self.worker,
                Role::Manager => self.manager,
            },
        })
    }

    /// The role that a token's secret grants. Runs in constant time.
    pub fn role_of(&self, secret: &[u8]) -> Option<Role> {
        let worker = bool::from(secret.ct_eq(&self.worker));
        let manager = bool::from(secret.ct_eq(&self.manager));
        match (worker, manager) {
            (_, true) => Some(Role::Manager),
            (true, _) => Some(Role::Worker),
            _ => None,
        }
    }

    /// Replaces a role's secret, which revokes its token.
    pub fn rotate_token(&mut self, role: Role) -> Result<(), IdentityError> {
        let new = random()?;
        match role {
            Role::Worker => self.worker = new,
            Role::Manager => self.manager = new,
        }
        Ok(())
    }
}

fn encode_json(secret: &impl Serialize) -> Result<Vec<u8>, IdentityError> {
    serde_json::to_vec(secret).map_err(|e| unreadable("the managers' secrets", &e.to_string()))
}

fn decode_json<'a, T: Deserialize<'a>>(name: &str, json: &'a [u8]) -> Result<T, IdentityError> {
    serde_json::from_slice(json).map_err(|e| unreadable(name, &e.to_string()))
}

fn decode_array<const N: usize>(name: &str, bytes: &[u8]) -> Result<[u8; N], IdentityError> {
    bytes
        .try_into()
        .map_err(|_| unreadable(name, "it has the wrong length"))
}

fn unreadable(what: &str, why: &str) -> IdentityError {
    IdentityError::Secrets {
        what: what.to_owned(),
        why: why.to_owned(),
    }
}
