//! Parses and validates a certificate chain with its private key, and says when it is due for renewal.
//!
//! The PEM comes from the CA or from a user's secret, so the parser tolerates files that were joined by hand.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use rustls::{
    crypto::ring::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The certificates of all routes must fit into the files of one proxy task, so each is limited.
const MAX_PEM_BYTES: usize = 24 << 10;
/// The earliest that a certificate counts as near its expiry.
const MAX_EXPIRY_WARNING_SECS: u64 = 14 * 86_400;
/// This many bytes make one line of 64 characters in base64.
const PEM_LINE_BYTES: usize = 48;

/// A chain whose leaf matches both its private key and a host name.
///
/// Times are in seconds since 1970. It has no `Debug`, since it holds the key.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The chain, leaf first, and the key. It is re-encoded, so that Caddy reads exactly what was checked.
    pub(crate) pem: String,
    pub issued_at: u64,
    pub expires_at: u64,
}

impl Certificate {
    /// Parses PEM blocks in any order and text encoding, and checks that the leaf is for the host `name`.
    ///
    /// An error completes the sentence "the secret ...".
    pub fn parse(bytes: &[u8], name: &str) -> Result<Certificate, String> {
        let text = model::text::decode(bytes).map_err(|_| "is not PEM")?;
        // `cat` joins two files without a line end between them.
        let text = text.replace("-----BEGIN", "\n-----BEGIN");
        let text = Vec::from_iter(text.split(['\r', '\n']).map(str::trim)).join("\n");
        if text.contains("BEGIN ENCRYPTED") || text.contains("4,ENCRYPTED") {
            return Err("has a key with a passphrase".into());
        }

        // Discard the PEM reader's errors, because they may quote the key.
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        let mut chain = chain.map_err(|_| "is damaged PEM")?;
        if chain.is_empty() {
            return Err("has no certificate in PEM".into());
        }
        let key = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| "has no private key")?;
        move_leaf_to_front(&mut chain, &key)?;

        let (_, leaf) = X509Certificate::from_der(&chain[0]).map_err(|_| "has a damaged certificate")?;
        let names = dns_names(&leaf);
        if !names.iter().any(|pattern| matches_name(pattern, name)) {
            return Err(format!(
                "has a certificate for [{:.300}], not for {name}",
                names.join(", ")
            ));
        }

        let pem = encode_pem(&chain, &key);
        if pem.len() > MAX_PEM_BYTES {
            return Err(format!("has more than {MAX_PEM_BYTES} bytes of certificates"));
        }

        let validity = leaf.validity();
        Ok(Certificate {
            pem,
            issued_at: u64::try_from(validity.not_before.timestamp()).unwrap_or(0),
            expires_at: u64::try_from(validity.not_after.timestamp()).unwrap_or(0),
        })
    }

    pub(crate) fn lifetime(&self) -> u64 {
        self.expires_at.saturating_sub(self.issued_at)
    }

    /// Returns when to renew the certificate: after two thirds of its lifetime.
    pub(crate) fn renewal_at(&self) -> u64 {
        self.expires_at - self.lifetime() / 3
    }

    /// Whether at most a sixth of the lifetime and at most 14 days remain. The alert in `dist/monitoring` agrees.
    pub(crate) fn is_near_expiry(&self, now: u64) -> bool {
        now + (self.lifetime() / 6).min(MAX_EXPIRY_WARNING_SECS) >= self.expires_at
    }
}

/// Moves the certificate that belongs to `key` to the front, and keeps the order of the others.
fn move_leaf_to_front(chain: &mut [CertificateDer<'static>], key: &PrivateKeyDer<'_>) -> Result<(), &'static str> {
    let signer = default_provider()
        .key_provider
        .load_private_key(key.clone_key())
        .map_err(|_| "has a key that is none of RSA with 2048 to 4096 bits, P-256, P-384 and Ed25519")?;
    let leaf_index = chain
        .iter()
        .position(|der| {
            CertifiedKey::new(vec![der.clone()], signer.clone())
                .keys_match()
                .is_ok()
        })
        .ok_or("has no X.509 v3 certificate for its key")?;

    chain[..=leaf_index].rotate_right(1);
    Ok(())
}

fn dns_names(leaf: &X509Certificate<'_>) -> Vec<String> {
    let extension = leaf.subject_alternative_name().ok().flatten();
    let names = extension.iter().flat_map(|extension| &extension.value.general_names);
    names
        .filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        })
        .collect()
}

/// Whether a certificate for `pattern` is valid for `name`. A wildcard stands for one label (RFC 9525 6.3).
fn matches_name(pattern: &str, name: &str) -> bool {
    pattern == name
        || name
            .split_once('.')
            .is_some_and(|(_, parent)| pattern.strip_prefix("*.") == Some(parent))
}

fn pem_block(kind: &str, der: &[u8]) -> String {
    let lines = Vec::from_iter(der.chunks(PEM_LINE_BYTES).map(|line| BASE64_STANDARD.encode(line)));
    format!("-----BEGIN {kind}-----\n{}\n-----END {kind}-----\n", lines.join("\n"))
}

fn encode_pem(chain: &[CertificateDer<'_>], key: &PrivateKeyDer<'_>) -> String {
    let kind = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    chain
        .iter()
        .map(|der| pem_block("CERTIFICATE", der))
        .chain([pem_block(kind, key.secret_der())])
        .collect()
}
