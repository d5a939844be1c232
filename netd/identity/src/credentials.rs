//! A node's stored identity: its key, and the credentials that it got when joining.
//!
//! The [`NodeKey`] lasts as long as the node is in its cluster. The [`Credentials`] change with each renewal of
//! the certificate. Both are files in the [`Vault`].

use model::{ids::NodeId, intent::Role};
use netd_gossip::{rows::RowSigner, seal::GossipKey};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ED25519};
use ring::signature::Ed25519KeyPair;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use serde::{Deserialize, Serialize};

use crate::{
    IdentityError, certificate_error,
    vault::{CREDENTIALS_FILE, KEY_FILE, Vault},
};

fn corrupt_file(name: &str, why: impl std::fmt::Display) -> IdentityError {
    IdentityError::Disk {
        path: name.into(),
        why: why.to_string(),
    }
}

/// The node's Ed25519 key.
pub struct NodeKey(KeyPair);

impl std::fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeKey").finish_non_exhaustive()
    }
}

impl NodeKey {
    pub fn load_or_create(vault: &Vault) -> Result<NodeKey, IdentityError> {
        let Some(pem) = vault.read(KEY_FILE)? else {
            let key = NodeKey::generate()?;
            vault.write(KEY_FILE, key.0.serialize_pem().as_bytes())?;
            return Ok(key);
        };

        std::str::from_utf8(&pem)
            .ok()
            .and_then(|pem| KeyPair::from_pem(pem).ok())
            .filter(|pair| pair.is_compatible(&PKCS_ED25519))
            .map(NodeKey)
            .ok_or_else(|| corrupt_file(KEY_FILE, "it is not an Ed25519 key"))
    }

    /// Generates a key without saving it.
    pub fn generate() -> Result<NodeKey, IdentityError> {
        KeyPair::generate_for(&PKCS_ED25519)
            .map(NodeKey)
            .map_err(certificate_error("the node's key"))
    }

    /// Returns the 32-byte public key, which the cluster records for this node when it joins.
    pub fn public(&self) -> &[u8] {
        self.0.public_key_raw()
    }

    fn pair(&self) -> Result<Ed25519KeyPair, IdentityError> {
        Ed25519KeyPair::from_pkcs8_maybe_unchecked(self.0.serialized_der()).map_err(|e| IdentityError::Certificate {
            what: "the node's key",
            why: e.to_string(),
        })
    }

    /// Returns the signer of this node's rows, the records that it spreads by gossip.
    pub fn signer(&self, cluster: &str) -> Result<RowSigner, IdentityError> {
        Ok(RowSigner::new(cluster, self.pair()?))
    }

    /// Returns the key that lets other nodes' probes through the network policy of this node's tasks.
    ///
    /// It is derived from the node's key, so it is the same after each restart.
    pub fn probe_key(&self) -> model::row::ProbeKey {
        let secret = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, self.0.serialized_der());
        let tag = ring::hmac::sign(&secret, b"netd probe key");
        model::row::ProbeKey(std::array::from_fn(|at| tag.as_ref()[at]))
    }

    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, IdentityError> {
        Ok(self.pair()?.sign(message).as_ref().to_vec())
    }

    /// Creates a certificate signing request, in PEM.
    pub fn csr(&self, hostname: &str) -> Result<String, IdentityError> {
        let err = certificate_error("the certificate request");
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, hostname);
        let csr = params.serialize_request(&self.0).map_err(&err)?;
        csr.pem().map_err(&err)
    }

    pub(crate) fn der(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.0.serialize_der()).into()
    }
}

/// What a node receives when it joins. A node without credentials is in no cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    pub cluster: String,
    /// Id of this node.
    pub node: NodeId,
    pub role: Role,
    /// The node's certificate and the cross-certificates of its root, in PEM.
    pub certificate: String,
    /// The CA's certificate, PEM; two while the CA changes.
    pub ca: String,
    /// Fingerprint of the issuing root.
    #[serde(default)]
    pub issuer: String,
    /// The keys of gossip. The first one encrypts outgoing messages.
    #[serde(default)]
    pub gossip: Vec<GossipKey>,
    /// The managers' RPC addresses (`ip:port`) at the time of joining. The cluster's state has the current ones.
    pub managers: Vec<String>,
}

/// A certificate as a manager issues it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// The node's certificate and the cross-certificates of its root, in PEM.
    pub certificate: String,
    /// The trusted roots, in PEM.
    pub ca: String,
    /// The fingerprint of the issuing root.
    pub issuer: String,
    /// The role that the certificate grants.
    pub role: Role,
}

impl Credentials {
    /// Installs a new certificate.
    pub fn install(&mut self, issued: Issued) {
        self.certificate = issued.certificate;
        self.ca = issued.ca;
        self.issuer = issued.issuer;
        self.role = issued.role;
    }

    /// Returns `None` if this node is in no cluster.
    pub fn load(vault: &Vault) -> Result<Option<Credentials>, IdentityError> {
        let Some(json) = vault.read(CREDENTIALS_FILE)? else {
            return Ok(None);
        };
        serde_json::from_slice(&json)
            .map(Some)
            .map_err(|e| corrupt_file(CREDENTIALS_FILE, e))
    }

    pub fn save(&self, vault: &Vault) -> Result<(), IdentityError> {
        let json = serde_json::to_vec_pretty(self).map_err(|e| corrupt_file(CREDENTIALS_FILE, e))?;
        vault.write(CREDENTIALS_FILE, &json)
    }

    /// Deletes the credentials and the key, so a node that joins again has a new identity.
    pub fn remove(vault: &Vault) -> Result<(), IdentityError> {
        vault.remove(CREDENTIALS_FILE)?;
        vault.remove(KEY_FILE)
    }
}
