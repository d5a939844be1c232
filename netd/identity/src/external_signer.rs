//! Client for external signers. It uses cfssl's `/sign` JSON API over HTTPS, as Swarm's external CAs do.
//!
//! The signer's TLS certificate must come from the cluster's CA, or from the CA configured with its URL. This manager
//! presents its own certificate. The result must have the requested key, names and role, and chain to the cluster's
//! trusted root.

use std::{sync::Arc, time::Duration};

use http_body_util::Full;
use hyper::{
    Method, Request, StatusCode, Uri,
    body::Bytes,
    header::{CONTENT_TYPE, HOST},
};
use model::{problem::Problem, settings::ExternalCa};
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use serde::{Deserialize, Serialize};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{
    IdentityError,
    ca::{Csr, SERVER_NAME, Subject, role_name},
    cluster_secrets::Ca,
    credentials::Issued,
    tls::{Tls, check_issued},
};

/// Longest wait for one signer.
const SIGNER_TIMEOUT: Duration = Duration::from_secs(8);
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// A signer's error message is cut to this length.
const MAX_MESSAGE_CHARS: usize = 200;

/// `signer.SignRequest` of cfssl.
#[derive(Serialize)]
struct SignRequest<'a> {
    certificate_request: &'a str,
    hosts: [&'a str; 2],
    subject: SubjectName<'a>,
}

#[derive(Serialize)]
struct SubjectName<'a> {
    #[serde(rename = "CN")]
    common: &'a str,
    names: [NameAttributes<'a>; 1],
}

#[derive(Serialize)]
struct NameAttributes<'a> {
    #[serde(rename = "O")]
    cluster: &'a str,
    #[serde(rename = "OU")]
    role: &'a str,
}

/// `api.Response` of cfssl.
#[derive(Deserialize)]
struct Signed {
    success: bool,
    #[serde(default)]
    result: Option<Certificate>,
    #[serde(default)]
    errors: Vec<Complaint>,
}

#[derive(Deserialize)]
struct Certificate {
    certificate: String,
}

/// One error in a response.
#[derive(Deserialize)]
struct Complaint {
    #[serde(default)]
    message: String,
}

enum SignOutcome {
    /// A certificate from the current signing root.
    CurrentRoot(String),
    /// An otherwise valid certificate from another root.
    OtherRoot,
}

/// Tries the external signers in turn. Returns `None` if they sign for another root while the cluster still holds its
/// own key: the rotation to their root is still to come.
pub(crate) async fn sign_externally(
    signers: &[ExternalCa],
    tls: &Tls,
    ca: &Ca,
    csr: &Csr,
    subject: &Subject,
) -> Result<Option<Issued>, IdentityError> {
    let mut last_error = IdentityError::ExternalSigner {
        url: "(none)".into(),
        why: Box::new(Problem::new(
            "none is set, and the CA's key is not here",
            "netctl cluster update external-ca=url=https://...",
        )),
    };

    for signer in signers {
        let outcome = timeout(SIGNER_TIMEOUT, request_certificate(signer, tls, ca, csr, subject)).await;
        let why = match outcome {
            Ok(Ok(SignOutcome::CurrentRoot(pem))) => return Ok(Some(ca.attach_chain(&pem, subject.role))),
            Ok(Ok(SignOutcome::OtherRoot)) if ca.root().has_key() => return Ok(None),
            Ok(Ok(SignOutcome::OtherRoot)) => {
                format!("it signs for another root than {}", ca.root().fingerprint()).into()
            }
            Ok(Err(why)) => why,
            Err(_) => format!("no answer within {} s", SIGNER_TIMEOUT.as_secs()).into(),
        };

        last_error = IdentityError::ExternalSigner {
            url: signer.url.clone(),
            why: Box::new(why),
        };
        tracing::warn!("{last_error}");
    }
    Err(last_error)
}

/// Asks one signer for a certificate, and verifies it. In an error, "it" is the signer.
async fn request_certificate(
    signer: &ExternalCa,
    tls: &Tls,
    ca: &Ca,
    csr: &Csr,
    subject: &Subject,
) -> Result<SignOutcome, Problem> {
    let uri: Uri = signer.url.parse().map_err(|e| format!("its URL cannot be read: {e}"))?;
    let host = uri.host().ok_or(Problem::new("its URL has no host", ""))?;
    if uri.scheme_str() != Some("https") {
        return Err(Problem::new("its URL is not https", ""));
    }

    let unbracketed_host = host.trim_start_matches('[').trim_end_matches(']');
    let name = ServerName::try_from(unbracketed_host.to_owned()).map_err(|e| format!("its host: {e}"))?;
    let config = tls.client_of_signer(signer.ca.as_deref()).map_err(|e| e.describe())?;
    let tcp = TcpStream::connect((unbracketed_host, uri.port_u16().unwrap_or(443)))
        .await
        .map_err(|e| format!("it cannot be reached: {e}"))?;
    let stream = TlsConnector::from(config)
        .connect(name, tcp)
        .await
        .map_err(|e| format!("its HTTPS is not trusted: {e}"))?;
    let pem = post_sign_request(stream, &uri, csr, subject).await?;

    let trusted = ca.root().cert();
    let Err(error) = check_issued(&pem, [trusted].into_iter(), subject, csr.key()) else {
        return Ok(SignOutcome::CurrentRoot(pem));
    };

    // Check whether only the root is wrong.
    let signer_root = signer.ca.as_deref().unwrap_or_default();
    let roots = ca
        .known()
        .chain(std::iter::once(signer_root))
        .filter(|root| !root.is_empty());
    if check_issued(&pem, roots, subject, csr.key()).is_ok() {
        return Ok(SignOutcome::OtherRoot);
    }

    Err(match differing_issuer(&pem, trusted) {
        Some((issuer, root)) => format!(
            "its certificate was issued by {issuer:?}, not by the cluster's root {root:?}: name the issuing CA itself, netctl cluster ca rotate --ca-cert ISSUING.pem"
        ).into(),
        None => error.describe().context("the signed certificate is not what was asked for"),
    })
}

async fn post_sign_request(
    stream: TlsStream<TcpStream>,
    uri: &Uri,
    csr: &Csr,
    subject: &Subject,
) -> Result<String, Problem> {
    let node = subject.node.plain();
    let subject_uri = subject.uri();
    let sign_request = SignRequest {
        certificate_request: csr.pem(),
        hosts: [SERVER_NAME, &subject_uri],
        subject: SubjectName {
            common: &node,
            names: [NameAttributes {
                cluster: &subject.cluster,
                role: role_name(subject.role),
            }],
        },
    };

    let body = serde_json::to_vec(&sign_request).map_err(|e| e.to_string())?;
    let path = uri.path_and_query().map_or("/", |p| p.as_str());
    let authority = uri.authority().map(|a| a.as_str()).unwrap_or_default();
    let request = Request::builder()
        .method(Method::POST)
        .uri(path)
        .header(HOST, authority)
        .header(CONTENT_TYPE, "application/json")
        .body(Full::new(Bytes::from(body)))
        .map_err(|e| e.to_string())?;

    let (head, body) = netd_support::http::send(stream, request)
        .await
        .map_err(|e| describe_disconnect(&e))?;
    let status = head.status;
    let body = body
        .read(MAX_RESPONSE_BYTES)
        .await
        .map_err(|e| format!("its answer: {e}"))?;
    let signed: Signed = match serde_json::from_slice(&body) {
        Ok(signed) => signed,
        Err(_) if status != StatusCode::OK => return Err(format!("it answered {status}").into()),
        Err(e) => return Err(format!("its answer cannot be read: {e}").into()),
    };

    match signed.result {
        Some(result) if signed.success => Ok(result.certificate),
        _ => Err(describe_refusal(status, signed.errors).into()),
    }
}

fn describe_refusal(status: StatusCode, errors: Vec<Complaint>) -> String {
    let messages: Vec<String> = errors.into_iter().map(|error| error.message).collect();
    // Users see this text, so bound it and strip control characters.
    let mut why: String = messages
        .join("; ")
        .chars()
        .filter(|c| !c.is_control())
        .take(MAX_MESSAGE_CHARS)
        .collect();

    // cfssl 1.2 rejects Ed25519 requests with this message.
    if why.contains("algorithm unimplemented") {
        why += " (nodes have Ed25519 keys, which this version of the signer does not know: a newer one is needed)";
    }
    format!("it refused ({status}): {why}")
}

/// Returns the issuer's and the root's names if they differ, which means that an intermediate CA signed.
fn differing_issuer(pem: &str, root: &str) -> Option<(String, String)> {
    let leaf = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let root = CertificateDer::from_pem_slice(root.as_bytes()).ok()?;
    let (_, leaf) = X509Certificate::from_der(&leaf).ok()?;
    let (_, root) = X509Certificate::from_der(&root).ok()?;

    let issuer_name = leaf.issuer().to_string();
    let root_name = root.subject().to_string();
    (issuer_name != root_name).then_some((issuer_name, root_name))
}

fn describe_disconnect(e: &hyper::Error) -> String {
    format!("it ended the connection (it may not take this manager's certificate): {e}")
}

/// Issues certificates with the managers' own key or through external signers.
pub struct CertificateSigner<'a> {
    pub ca: &'a Ca,
    pub tls: &'a Arc<Tls>,
    /// External signers, from the settings.
    pub outside: &'a [ExternalCa],
    /// Validity of locally signed certificates.
    pub life: Duration,
}

impl CertificateSigner<'_> {
    /// Issues a node's certificate. External signers take precedence over the managers' own key.
    pub async fn certify(&self, csr: &Csr, subject: &Subject) -> Result<Issued, IdentityError> {
        if !self.outside.is_empty() || !self.ca.root().has_key() {
            if let Some(issued) = sign_externally(self.outside, self.tls, self.ca, csr, subject).await? {
                return Ok(issued);
            }
            tracing::warn!("the external signer signs for another root; try: netctl cluster ca rotate --ca-cert FILE");
        }
        self.ca.sign(csr, subject, self.life)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_of_a_cause_reaches_the_hint_of_the_answer() {
        const GENERAL: &str = "the signer's log may tell more: netctl cluster inspect";
        for (nested, expected) in [
            ("", GENERAL.to_owned()),
            ("netctl status", format!("netctl status\n{GENERAL}")),
            ("join again", format!("join again\n{GENERAL}")),
        ] {
            let why = Problem::new("x", nested);
            let logged = model::hint::inline("the external signer u did not sign: x", &expected);
            let error = IdentityError::ExternalSigner {
                url: "u".into(),
                why: Box::new(why),
            };
            assert_eq!(error.to_string(), logged);

            let answer = model::ApiError::from(error);
            assert_eq!(answer.message, "the external signer u did not sign: x");
            assert_eq!(answer.hint, expected);
        }
    }
}
