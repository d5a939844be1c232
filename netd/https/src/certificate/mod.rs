//! Parses and validates a certificate chain with its private key, and says when it is due for renewal.
//!
//! The PEM comes from the CA or from a user's secret, so the parser tolerates files that were joined by hand.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use pem::{EncodeConfig, LineEnding, Pem};
use rustls::{
    crypto::ring::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use x509_parser::prelude::{FromDer, GeneralName, ParsedExtension, X509Certificate};

use model::text::decode_lossy;

/// The certificates of all routes must fit into the files of one proxy task, so each is limited.
const MAX_PEM_BYTES: usize = 24 << 10;
/// The earliest that a certificate counts as near its expiry.
const MAX_EXPIRY_WARNING_SECS: u64 = 14 * 86_400;
/// Names from a certificate are cut to this length in messages.
const MAX_QUOTED_CHARS: usize = 300;

/// A chain whose leaf matches both its private key and a host name.
///
/// Times are in seconds since 1970. It has no `Debug`, since it holds the key.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The chain, leaf first, and the key. It is re-encoded, so that Caddy reads exactly what was checked.
    pub(crate) pem: String,
    pub issued_at: u64,
    pub expires_at: u64,
    /// Identifies the certificate to its CA's renewal information. `None` if it does not name its issuer's key.
    pub(crate) renewal_id: Option<String>,
    /// The name of the leaf's issuer, if the chain lacks the certificate of that issuer.
    pub(crate) missing_issuer: Option<String>,
}

/// Why bytes are no usable certificate. The text completes the sentence "the secret NAME ...", and quotes no key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    #[error(
        "is binary, not PEM: convert a .pfx or .p12 file with `openssl pkcs12 -nodes`, and DER with `openssl x509`"
    )]
    Binary,
    #[error("is damaged PEM: a block is cut off, or is not Base64")]
    DamagedPem,
    #[error("has a key with a passphrase: remove that with `openssl pkey`")]
    EncryptedKey,
    #[error("has no certificate in PEM")]
    NoCertificate,
    #[error("has a certificate request, but not the certificate that the CA has issued for it")]
    OnlyRequest,
    #[error("has its certificates as PKCS #7: convert them with `openssl pkcs7 -print_certs`")]
    Pkcs7,
    #[error("has no private key")]
    NoKey,
    #[error("has a key of SSH, not the key of the certificate")]
    SshKey,
    #[error("has a key that is none of RSA with 2048 to 4096 bits, P-256, P-384 and Ed25519")]
    UnsupportedKey,
    #[error("has a damaged certificate")]
    DamagedCertificate,
    #[error("has a private key that does not belong to its certificate for {0}")]
    WrongKey(String),
    #[error("has no certificate for {0}, but only those of CAs")]
    OnlyAuthorities(String),
    #[error("has a certificate without a subject alternative name, which clients refuse")]
    NoNames,
    #[error("has a certificate for [{found}], not for {wanted}")]
    WrongName { found: String, wanted: String },
    #[error("has more than {MAX_PEM_BYTES} bytes of certificates")]
    TooLarge,
}

impl Certificate {
    /// Parses PEM blocks in any order and text encoding, and checks that the leaf is for the host `name`.
    pub fn parse(bytes: &[u8], name: &str) -> Result<Certificate, CertificateError> {
        let text = decode_lossy(bytes).map_err(|_| CertificateError::Binary)?;
        // `cat` joins two files without a line end between them.
        let text = text.replace("-----BEGIN", "\n-----BEGIN");
        let lines = text.lines().map(|line| line.trim().trim_end_matches('\u{feff}'));
        let text = Vec::from_iter(lines).join("\n");

        let mut chain = read_certificates(&text)?;
        let keys = read_keys(&text)?;
        let parsed: Result<Vec<_>, _> = chain.iter().map(|der| X509Certificate::from_der(der)).collect();
        let parsed = parsed.map_err(|_| CertificateError::DamagedCertificate)?;
        let parsed = Vec::from_iter(parsed.into_iter().map(|(_, certificate)| certificate));

        let (leaf_index, key) = find_leaf(&parsed, &keys, name)?;
        let leaf = &parsed[leaf_index];
        check_name(leaf, name)?;

        let validity = leaf.validity();
        let issued_at = u64::try_from(validity.not_before.timestamp()).unwrap_or(0);
        let expires_at = u64::try_from(validity.not_after.timestamp()).unwrap_or(0);
        let renewal_id = renewal_id(leaf);
        // A self-signed leaf is its own issuer.
        let has_issuer = parsed.iter().any(|other| other.subject() == leaf.issuer());
        let missing_issuer = (!has_issuer).then(|| printable(&leaf.issuer().to_string()));

        chain[..=leaf_index].rotate_right(1);
        let pem = encode_pem(&chain, key);
        if pem.len() > MAX_PEM_BYTES {
            return Err(CertificateError::TooLarge);
        }
        Ok(Certificate {
            pem,
            issued_at,
            expires_at,
            renewal_id,
            missing_issuer,
        })
    }

    /// Returns the chain in PEM, without the key.
    pub(crate) fn chain_pem(&self) -> &str {
        let key_at = self.pem.rfind("-----BEGIN").unwrap_or(0);
        &self.pem[..key_at]
    }

    pub(crate) fn lifetime(&self) -> u64 {
        self.expires_at.saturating_sub(self.issued_at)
    }

    /// Returns when to renew the certificate unless the CA suggests a time: after two thirds of its lifetime.
    pub(crate) fn default_renewal_at(&self) -> u64 {
        self.expires_at - self.lifetime() / 3
    }

    /// Returns the latest time for a renewal, whatever the CA suggests. It leaves room for retries before the warning.
    pub(crate) fn latest_renewal_at(&self) -> u64 {
        self.expires_at - self.warning_secs() * 3 / 2
    }

    /// Returns when the certificate begins to count as near its expiry.
    pub(crate) fn near_expiry_at(&self) -> u64 {
        self.expires_at - self.warning_secs()
    }

    pub(crate) fn is_near_expiry(&self, now: u64) -> bool {
        now >= self.near_expiry_at()
    }

    /// A sixth of the lifetime, and at most 14 days. The alert in `dist/monitoring` agrees.
    fn warning_secs(&self) -> u64 {
        (self.lifetime() / 6).min(MAX_EXPIRY_WARNING_SECS)
    }
}

fn read_certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    // Checked first, because the headers of such a key look like damage to the PEM reader.
    if text.contains("BEGIN ENCRYPTED") || text.contains("4,ENCRYPTED") {
        return Err(CertificateError::EncryptedKey);
    }

    // Discard the PEM reader's errors, because they may quote the key.
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match chain.map_err(|_| CertificateError::DamagedPem)? {
        chain if !chain.is_empty() => Ok(chain),
        _ if text.contains("CERTIFICATE REQUEST-----") => Err(CertificateError::OnlyRequest),
        _ if text.contains("BEGIN PKCS7") => Err(CertificateError::Pkcs7),
        _ => Err(CertificateError::NoCertificate),
    }
}

fn read_keys(text: &str) -> Result<Vec<PrivateKeyDer<'static>>, CertificateError> {
    let keys: Result<Vec<_>, _> = PrivateKeyDer::pem_slice_iter(text.as_bytes()).collect();
    match keys.map_err(|_| CertificateError::DamagedPem)? {
        keys if !keys.is_empty() => Ok(keys),
        _ if text.contains("BEGIN OPENSSH") => Err(CertificateError::SshKey),
        _ => Err(CertificateError::NoKey),
    }
}

/// Returns the position of the first certificate that belongs to one of the `keys`, with that key.
fn find_leaf<'k>(
    chain: &[X509Certificate<'_>],
    keys: &'k [PrivateKeyDer<'static>],
    name: &str,
) -> Result<(usize, &'k PrivateKeyDer<'static>), CertificateError> {
    let mut has_supported_key = false;
    for key in keys {
        let Ok(signer) = default_provider().key_provider.load_private_key(key.clone_key()) else {
            continue;
        };
        let Some(public_key) = signer.public_key() else {
            continue;
        };
        has_supported_key = true;

        if let Some(index) = chain.iter().position(|each| each.public_key().raw == &*public_key) {
            return Ok((index, key));
        }
    }
    if !has_supported_key {
        return Err(CertificateError::UnsupportedKey);
    }

    // Tell a wrong key from a wrong chain, such as certbot's chain.pem in place of its fullchain.pem.
    match chain.iter().map(dns_names).find(|names| !names.is_empty()) {
        Some(names) => Err(CertificateError::WrongKey(printable(&names.join(", ")))),
        None if chain.iter().all(|each| each.is_ca()) => Err(CertificateError::OnlyAuthorities(name.to_owned())),
        None => Err(CertificateError::NoNames),
    }
}

fn check_name(leaf: &X509Certificate<'_>, name: &str) -> Result<(), CertificateError> {
    let names = dns_names(leaf);
    if names.is_empty() {
        return Err(CertificateError::NoNames);
    }
    if !names.iter().any(|pattern| matches_name(pattern, name)) {
        return Err(CertificateError::WrongName {
            found: printable(&names.join(", ")),
            wanted: name.to_owned(),
        });
    }
    Ok(())
}

/// Makes text from a certificate fit for a message.
fn printable(text: &str) -> String {
    text.chars()
        .filter(|c| !c.is_control())
        .take(MAX_QUOTED_CHARS)
        .collect()
}

/// Returns the issuer's key identifier and the serial number, joined as in RFC 9773 4.1.
fn renewal_id(leaf: &X509Certificate<'_>) -> Option<String> {
    let issuer_key = leaf
        .iter_extensions()
        .find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
            _ => None,
        })?;
    let parts = [issuer_key.0, leaf.raw_serial()].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part));
    Some(parts.join("."))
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

pub(crate) fn pem_block(kind: &str, der: &[u8]) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    pem::encode_config(&Pem::new(kind, der), config)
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

#[cfg(test)]
pub(crate) mod tests;
