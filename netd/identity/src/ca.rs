//! Creates the X.509 certificates of the cluster's CA. Only managers do this.
//!
//! A [`Root`] signs a node's request ([`Csr`]) for an identity ([`Subject`]). When the CA is rotated, the old
//! root cross-signs the new one, so that nodes that missed the rotation can still verify their peers.

use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use model::{ids::NodeId, intent::Role};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ED25519, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use ring::{
    digest::{SHA256, digest},
    signature::{ED25519, UnparsedPublicKey},
};
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer, PrivateKeyDer, pem::PemObject};
use serde::{Deserialize, Serialize};
use x509_parser::{
    certification_request::X509CertificationRequest,
    der_parser::asn1_rs::{Any, Sequence, Tag, ToDer},
    prelude::{FromDer, X509Certificate, X509Name},
};

use crate::{IdentityError, certificate_error, random};

/// The DNS name in every node certificate, since callers often know only an address. The URI identifies the node and is
/// checked after the handshake.
pub(crate) const SERVER_NAME: &str = "node.netd.internal";

/// Default validity of a node certificate.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);
/// Validity of a root certificate.
const ROOT_LIFETIME: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// Certificates are backdated by this much, at most by their lifetime, for hosts whose clocks lag.
const BACKDATE: Duration = Duration::from_secs(3600);
/// Maximum cross-certificates between a root and a node's certificate.
const MAX_CROSS_DEPTH: u8 = 4;
/// `SubjectPublicKeyInfo` of an Ed25519 key (RFC 8410 4) less the key.
const ED25519_SPKI: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
/// `id-Ed25519` (RFC 8410 3).
const ED25519_OID: &str = "1.3.101.112";

fn invalid(what: &'static str, why: impl Into<String>) -> IdentityError {
    IdentityError::Certificate { what, why: why.into() }
}

/// A certificate request with a verified signature.
#[derive(Debug, Clone)]
pub struct Csr {
    pem: String,
    key: [u8; 32],
}

impl Csr {
    /// Parses and verifies a request. Accepts only Ed25519, because the same key signs rows. Ignores requested names
    /// and usages.
    pub fn parse(pem: &str) -> Result<Csr, IdentityError> {
        const WHAT: &str = "the certificate request";
        let der = CertificateSigningRequestDer::from_pem_slice(pem.as_bytes())
            .map_err(|_| invalid(WHAT, "it is not a PEM certificate request"))?;
        let (rest, csr) =
            X509CertificationRequest::from_der(&der).map_err(|_| invalid(WHAT, "it is not a certificate request"))?;

        let spki = &csr.certification_request_info.subject_pki;
        let is_ed25519 = |oid: &x509_parser::der_parser::oid::Oid<'_>| oid.to_id_string() == ED25519_OID;
        if !rest.is_empty() || !is_ed25519(&spki.algorithm.algorithm) || !is_ed25519(&csr.signature_algorithm.algorithm)
        {
            return Err(invalid(WHAT, "its key is not Ed25519"));
        }
        let key: [u8; 32] = (*spki.subject_public_key.data)
            .try_into()
            .map_err(|_| invalid(WHAT, "its key is not Ed25519"))?;

        UnparsedPublicKey::new(&ED25519, key)
            .verify(csr.certification_request_info.raw, &csr.signature_value.data)
            .map_err(|_| invalid(WHAT, "it is not signed with its own key"))?;
        Ok(Csr {
            pem: pem.to_owned(),
            key,
        })
    }

    /// The 32-byte public key.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// The original request.
    pub fn pem(&self) -> &str {
        &self.pem
    }
}

/// The identity in a node certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    pub cluster: String,
    pub node: NodeId,
    pub role: Role,
}

impl Subject {
    /// The URI in the certificate.
    pub fn uri(&self) -> String {
        format!("netd://{}/{}/{}", self.cluster, self.node.plain(), role_name(self.role))
    }
}

fn set_validity(params: &mut CertificateParams, lifetime: Duration) {
    let now = SystemTime::now();
    params.not_before = now.checked_sub(BACKDATE.min(lifetime)).unwrap_or(now).into();
    params.not_after = (now + lifetime).into();
}

/// Derives the time of issue from the validity period, undoing the backdating of [`Root::sign`].
pub(crate) fn issue_time(not_before: SystemTime, not_after: SystemTime) -> SystemTime {
    let span = not_after.duration_since(not_before).unwrap_or_default();
    not_before + (span / 2).min(BACKDATE)
}

fn random_serial() -> Result<SerialNumber, IdentityError> {
    // A clear top bit keeps the number positive (RFC 5280 4.1.2.2).
    let mut serial = random::<16>()?;
    serial[0] &= 0x7f;
    Ok(SerialNumber::from_slice(&serial))
}

/// A root certificate, with its key unless an external signer holds that.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    cert: String,
    key: Option<String>,
}

impl std::fmt::Debug for Root {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Root")
            .field("fingerprint", &self.fingerprint())
            .field("key", &self.key.is_some())
            .finish()
    }
}

impl Root {
    /// A new root with a new key. `number` counts the cluster's roots.
    pub fn create(cluster: &str, number: u32) -> Result<Root, IdentityError> {
        let err = certificate_error("the cluster's CA");
        let pair = KeyPair::generate_for(&PKCS_ED25519).map_err(&err)?;

        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let name = format!("netd CA {cluster} {number}");
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(MAX_CROSS_DEPTH));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.serial_number = Some(random_serial()?);
        set_validity(&mut params, ROOT_LIFETIME);

        let ca = params.self_signed(&pair).map_err(&err)?;
        Ok(Root {
            cert: ca.pem(),
            key: Some(pair.serialize_pem()),
        })
    }

    /// Parses a root that the user supplies, without its key. `pem` must hold exactly one valid CA certificate.
    pub fn from_pem(pem: &str) -> Result<Root, IdentityError> {
        const WHAT: &str = "the CA's certificate";
        let certs: Vec<CertificateDer<'_>> = CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|_| invalid(WHAT, "it is not in PEM format"))?;
        let [der] = certs.as_slice() else {
            return Err(invalid(WHAT, format!("{} certificates, one is needed", certs.len())));
        };

        let (_, cert) = X509Certificate::from_der(der).map_err(|_| invalid(WHAT, "it cannot be read"))?;
        if !cert.is_ca() {
            return Err(invalid(WHAT, "it is not a CA certificate"));
        }
        if !cert.validity().is_valid() {
            return Err(invalid(WHAT, "it has expired, or is not valid yet"));
        }

        // Cross-signing must be able to reproduce this name.
        distinguished_name(cert.subject())?;
        public_key(&cert)?;
        Ok(Root {
            cert: pem.trim().to_owned() + "\n",
            key: None,
        })
    }

    /// Adds the root's private key: PEM, as PKCS #8, SEC 1 or PKCS #1.
    pub fn with_key(self, pem: &str) -> Result<Root, IdentityError> {
        const WHAT: &str = "the CA's key";
        let unreadable = || invalid("the CA's certificate", "it cannot be read");
        let der = CertificateDer::from_pem_slice(self.cert.as_bytes()).map_err(|_| unreadable())?;
        let (_, cert) = X509Certificate::from_der(&der).map_err(|_| unreadable())?;
        if cert.subject().as_raw() != cert.issuer().as_raw() {
            return Err(invalid("the CA's certificate", "it is not self-signed"));
        }

        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
            .map_err(|_| invalid(WHAT, "it is not a private key in PEM format, or it is encrypted"))?;
        let pkcs8 = match &key {
            PrivateKeyDer::Pkcs8(key) => key.secret_pkcs8_der().to_vec(),
            bare => wrap_as_pkcs8(cert.public_key().raw, bare.secret_der()).ok_or_else(unreadable)?,
        };

        let why = "it does not belong to the certificate, or is none of Ed25519, P-256, P-384 and RSA from 2048 bits";
        let pair = KeyPair::try_from(pkcs8).map_err(|_| invalid(WHAT, why))?;
        if pair.public_key_raw() != &*cert.public_key().subject_public_key.data {
            return Err(invalid(WHAT, why));
        }
        Ok(Root {
            key: Some(pair.serialize_pem()),
            ..self
        })
    }

    /// Returns the certificate in PEM.
    pub fn cert(&self) -> &str {
        &self.cert
    }

    /// Whether the private key is available.
    pub fn has_key(&self) -> bool {
        self.key.is_some()
    }

    pub fn without_key(self) -> Root {
        Root { key: None, ..self }
    }

    /// Returns the SHA-256 of the certificate in hexadecimal.
    pub fn fingerprint(&self) -> String {
        fingerprint(&self.cert)
    }

    /// Returns the SHA-256 of the certificate, with which a join token pins this root.
    pub fn pin(&self) -> Result<[u8; 32], IdentityError> {
        let der = CertificateDer::from_pem_slice(self.cert.as_bytes());
        der.ok()
            .and_then(|der| pin_of(&der))
            .ok_or_else(|| invalid("the CA's certificate", "it cannot be read"))
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, IdentityError> {
        let err = certificate_error("the cluster's CA");
        let key = self
            .key
            .as_ref()
            .ok_or_else(|| invalid("the cluster's CA", "its key is kept by an external signer"))?;
        let pair = KeyPair::from_pem(key).map_err(&err)?;
        Issuer::from_ca_cert_pem(&self.cert, pair).map_err(&err)
    }

    /// Issues a node certificate (PEM) valid for `lifetime`. Takes only the key from the request.
    pub fn sign(&self, csr: &Csr, subject: &Subject, lifetime: Duration) -> Result<String, IdentityError> {
        let err = certificate_error("a node's certificate");
        let mut params = CertificateParams::new(vec![SERVER_NAME.to_owned()]).map_err(&err)?;
        let uri = subject.uri().try_into().map_err(&err)?;
        params.subject_alt_names.push(SanType::URI(uri));

        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, subject.node.plain());
        params
            .distinguished_name
            .push(DnType::OrganizationalUnitName, role_name(subject.role));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.serial_number = Some(random_serial()?);
        set_validity(&mut params, lifetime);

        let key = SubjectPublicKeyInfo::from_der(&[&ED25519_SPKI, csr.key()].concat()).map_err(&err)?;
        Ok(params.signed_by(&key, &self.issuer()?).map_err(&err)?.pem())
    }

    /// Cross-signs `new` (PEM), so that nodes that know only this root can verify the new root's certificates.
    pub fn cross_sign(&self, new: &Root) -> Result<String, IdentityError> {
        const WHAT: &str = "the new CA's certificate";
        let err = certificate_error(WHAT);
        let der = CertificateDer::from_pem_slice(new.cert.as_bytes())
            .map_err(|_| invalid(WHAT, "it is not in PEM format"))?;
        let (_, cert) = X509Certificate::from_der(&der).map_err(|_| invalid(WHAT, "it cannot be read"))?;

        let mut params = CertificateParams::default();
        params.distinguished_name = distinguished_name(cert.subject())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(MAX_CROSS_DEPTH));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.serial_number = Some(random_serial()?);
        set_validity(&mut params, ROOT_LIFETIME);
        params.not_after = cert.validity().not_after.to_datetime();
        let cross = params.signed_by(&public_key(&cert)?, &self.issuer()?).map_err(&err)?;

        // Chains are built by comparing names octet by octet.
        let has_same_subject = X509Certificate::from_der(cross.der())
            .is_ok_and(|(_, signed)| signed.subject().as_raw() == cert.subject().as_raw());
        if !has_same_subject {
            return Err(invalid(WHAT, "its subject cannot be re-encoded"));
        }
        Ok(cross.pem())
    }
}

/// Wraps a private key as `PrivateKeyInfo` (RFC 5208 5), with the algorithm of its `SubjectPublicKeyInfo`.
fn wrap_as_pkcs8(spki: &[u8], key: &[u8]) -> Option<Vec<u8>> {
    const VERSION_0: &[u8] = &[0x02, 0x01, 0x00];
    let (_, spki) = Any::from_der(spki).ok()?;
    let (public_key, _) = Any::from_der(spki.data).ok()?;
    let algorithm = spki.data.strip_suffix(public_key)?;
    let key = Any::from_tag_and_data(Tag::OctetString, key).to_der_vec().ok()?;
    Sequence::new([VERSION_0, algorithm, &key].concat().into())
        .to_der_vec()
        .ok()
}

fn public_key(cert: &X509Certificate<'_>) -> Result<SubjectPublicKeyInfo, IdentityError> {
    SubjectPublicKeyInfo::from_der(cert.public_key().raw).map_err(certificate_error("the new CA's certificate"))
}

/// Converts a parsed name for rcgen. Accepts only names that re-encode identically: one attribute per RDN,
/// as a UTF-8 or printable string.
fn distinguished_name(name: &X509Name<'_>) -> Result<DistinguishedName, IdentityError> {
    let unsupported = || {
        invalid(
            "the new CA's certificate",
            "its subject has attributes of an unsupported type",
        )
    };

    let mut dn = DistinguishedName::new();
    for rdn in name.iter() {
        let mut attributes = rdn.iter();
        let (Some(attribute), None) = (attributes.next(), attributes.next()) else {
            return Err(unsupported());
        };

        let oid: Vec<u64> = attribute.attr_type().iter().ok_or_else(unsupported)?.collect();
        let text = attribute.as_str().map_err(|_| unsupported())?;
        let value = match attribute.attr_value().tag() {
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            Tag::PrintableString => DnValue::PrintableString(text.try_into().map_err(|_| unsupported())?),
            _ => return Err(unsupported()),
        };
        dn.push(DnType::from_oid(&oid), value);
    }
    Ok(dn)
}

pub(crate) fn role_name(role: Role) -> &'static str {
    match role {
        Role::Manager => "manager",
        Role::Worker => "worker",
    }
}

/// Hex SHA-256 of the first certificate in a PEM, or empty if there is none.
pub fn fingerprint(pem: &str) -> String {
    fingerprints(pem).next().unwrap_or_default()
}

/// The [`fingerprint`] of each certificate in a PEM, up to the first damaged one.
pub fn fingerprints(pem: &str) -> impl Iterator<Item = String> {
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok);
    certificates.map(|der| HEXLOWER.encode(digest(&SHA256, &der).as_ref()))
}

pub(crate) fn pin_of(der: &CertificateDer<'_>) -> Option<[u8; 32]> {
    digest(&SHA256, der).as_ref().try_into().ok()
}
