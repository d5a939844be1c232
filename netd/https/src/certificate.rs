//! A chain of certificates with its key.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use rustls::{
    crypto::ring::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// In bytes. Those of all routes must fit into the files of one task.
const MAX_PEM: usize = 24 << 10;

/// Times are in seconds since 1970. It has no `Debug`, since it holds the key.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    /// Written anew, so that Caddy reads exactly what was checked.
    pub(crate) pem: String,
    pub issued_at: u64,
    pub expires_at: u64,
}

impl Certificate {
    /// Reads PEM in any order and encoding. An error completes the sentence "the secret ...".
    pub fn parse(bytes: &[u8], name: &str) -> Result<Certificate, String> {
        let text = model::text::decode(bytes).map_err(|_| "is not PEM")?;
        // `cat` joins two files without a line end between them.
        let text = text.replace("-----BEGIN", "\n-----BEGIN");
        let text = Vec::from_iter(text.split(['\r', '\n']).map(str::trim)).join("\n");
        if text.contains("BEGIN ENCRYPTED") || text.contains("4,ENCRYPTED") {
            return Err("has a key with a passphrase".into());
        }
        // The errors of the PEM reader may quote the key.
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        let mut chain = chain.map_err(|_| "is damaged PEM")?;
        if chain.is_empty() {
            return Err("has no certificate in PEM".into());
        }
        let key = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| "has no private key")?;
        let signer = default_provider().key_provider.load_private_key(key.clone_key());
        let signer =
            signer.map_err(|_| "has a key that is none of RSA with 2048 to 4096 bits, P-256, P-384 and Ed25519")?;
        let has_key = |der: &CertificateDer<'static>| {
            CertifiedKey::new(vec![der.clone()], signer.clone())
                .keys_match()
                .is_ok()
        };
        let leaf = chain
            .iter()
            .position(has_key)
            .ok_or("has no X.509 v3 certificate for its key")?;
        chain[..=leaf].rotate_right(1);

        let (_, leaf) = X509Certificate::from_der(&chain[0]).map_err(|_| "has a damaged certificate")?;
        let names = names_of(&leaf);
        if !names.iter().any(|pattern| covers(pattern, name)) {
            return Err(format!(
                "has a certificate for [{:.300}], not for {name}",
                names.join(", ")
            ));
        }
        let pem = write(&chain, &key);
        if pem.len() > MAX_PEM {
            return Err(format!("has more than {MAX_PEM} bytes of certificates"));
        }
        let validity = leaf.validity();
        let [issued_at, expires_at] =
            [validity.not_before, validity.not_after].map(|at| u64::try_from(at.timestamp()).unwrap_or(0));
        Ok(Certificate {
            pem,
            issued_at,
            expires_at,
        })
    }

    pub(crate) fn life(&self) -> u64 {
        self.expires_at.saturating_sub(self.issued_at)
    }

    /// After two thirds of its life.
    pub(crate) fn renewal_at(&self) -> u64 {
        self.expires_at - self.life() / 3
    }

    /// For its last sixth, and 14 days at most. The alert in `dist/monitoring` has the same rule.
    pub(crate) fn is_near_expiry(&self, now: u64) -> bool {
        now + (self.life() / 6).min(14 * 86_400) >= self.expires_at
    }
}

fn names_of(leaf: &X509Certificate<'_>) -> Vec<String> {
    let extension = leaf.subject_alternative_name().ok().flatten();
    let names = extension.iter().flat_map(|extension| &extension.value.general_names);
    names
        .filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        })
        .collect()
}

/// A wildcard stands for one label (RFC 9525 6.3).
fn covers(pattern: &str, name: &str) -> bool {
    pattern == name
        || name
            .split_once('.')
            .is_some_and(|(_, parent)| pattern.strip_prefix("*.") == Some(parent))
}

fn write(chain: &[CertificateDer<'_>], key: &PrivateKeyDer<'_>) -> String {
    let block = |kind: &str, der: &[u8]| {
        let lines = Vec::from_iter(der.chunks(48).map(|line| BASE64_STANDARD.encode(line)));
        format!("-----BEGIN {kind}-----\n{}\n-----END {kind}-----\n", lines.join("\n"))
    };
    let kind = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    chain
        .iter()
        .map(|der| block("CERTIFICATE", der))
        .chain([block(kind, key.secret_der())])
        .collect()
}
