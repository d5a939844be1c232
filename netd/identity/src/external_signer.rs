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
use model::settings::ExternalCa;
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
const PATIENCE: Duration = Duration::from_secs(8);
/// In bytes.
const MAX_ANSWER: usize = 64 << 10;

/// `signer.SignRequest` of cfssl.
#[derive(Serialize)]
struct Sign<'a> {
    certificate_request: &'a str,
    hosts: [&'a str; 2],
    subject: Name<'a>,
}

#[derive(Serialize)]
struct Name<'a> {
    #[serde(rename = "CN")]
    common: &'a str,
    names: [Names<'a>; 1],
}

#[derive(Serialize)]
struct Names<'a> {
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

#[derive(Deserialize)]
struct Complaint {
    #[serde(default)]
    message: String,
}

enum SignerAnswer {
    /// A certificate from the current signing root.
    Good(String),
    /// An otherwise valid certificate from another root.
    Other,
}

/// Tries the external signers in turn. Returns `None` if they sign for another root while the cluster still holds its
/// own key: the rotation to their root is still to come.
pub(crate) async fn sign_outside(
    signers: &[ExternalCa],
    tls: &Tls,
    ca: &Ca,
    csr: &Csr,
    who: &Subject,
) -> Result<Option<Issued>, IdentityError> {
    let mut last = IdentityError::Outside {
        url: "(none)".into(),
        why: "none is set, and the CA's key is not here; try: netctl cluster update external-ca=url=https://...".into(),
    };
    for signer in signers {
        let asked = timeout(PATIENCE, ask(signer, tls, ca, csr, who)).await;
        let asked = asked.unwrap_or_else(|_| Err(format!("no answer within {} s", PATIENCE.as_secs())));
        match asked {
            Ok(SignerAnswer::Good(pem)) => return Ok(Some(ca.issued(&pem, who.role))),
            Ok(SignerAnswer::Other) if ca.root().signs() => return Ok(None),
            Ok(SignerAnswer::Other) => {
                last = IdentityError::Outside {
                    url: signer.url.clone(),
                    why: format!("it signs for another root than {}", ca.root().fingerprint()),
                }
            }
            Err(why) => {
                last = IdentityError::Outside {
                    url: signer.url.clone(),
                    why,
                }
            }
        }
        tracing::warn!("{last}");
    }
    Err(last)
}

async fn ask(signer: &ExternalCa, tls: &Tls, ca: &Ca, csr: &Csr, who: &Subject) -> Result<SignerAnswer, String> {
    let uri: Uri = signer.url.parse().map_err(|e| format!("its URL cannot be read: {e}"))?;
    let host = uri.host().ok_or("its URL has no host")?;
    if uri.scheme_str() != Some("https") {
        return Err("its URL is not https".into());
    }
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    let name = ServerName::try_from(bare.to_owned()).map_err(|e| format!("its host: {e}"))?;
    let config = tls.client_of_signer(signer.ca.as_deref()).map_err(|e| e.to_string())?;
    let tcp = TcpStream::connect((bare, uri.port_u16().unwrap_or(443)))
        .await
        .map_err(|e| format!("it cannot be reached: {e}"))?;
    let stream = TlsConnector::from(config)
        .connect(name, tcp)
        .await
        .map_err(|e| format!("its HTTPS is not trusted: {e}"))?;
    let pem = exchange(stream, &uri, csr, who).await?;

    let trusted = ca.root().cert();
    match check_issued(&pem, [trusted].into_iter(), who, csr.key()) {
        Ok(()) => Ok(SignerAnswer::Good(pem)),
        // Check whether only the root is wrong.
        Err(e) => {
            let theirs = signer.ca.as_deref().unwrap_or_default();
            let roots = ca.known().chain(std::iter::once(theirs)).filter(|r| !r.is_empty());
            match check_issued(&pem, roots, who, csr.key()) {
                Ok(()) => Ok(SignerAnswer::Other),
                Err(_) => Err(match issued_below(&pem, trusted) {
                    Some((issuer, root)) => format!(
                        "its certificate was issued by {issuer:?}, not by the cluster's root {root:?}: name the issuing CA itself, netctl cluster ca rotate --ca-cert ISSUING.pem"
                    ),
                    None => format!("the signed certificate is not what was asked for: {e}"),
                }),
            }
        }
    }
}

async fn exchange(stream: TlsStream<TcpStream>, uri: &Uri, csr: &Csr, who: &Subject) -> Result<String, String> {
    let (node, named) = (who.node.plain(), who.uri());
    let sign = Sign {
        certificate_request: csr.pem(),
        hosts: [SERVER_NAME, &named],
        subject: Name {
            common: &node,
            names: [Names {
                cluster: &who.cluster,
                role: role_name(who.role),
            }],
        },
    };
    let body = serde_json::to_vec(&sign).map_err(|e| e.to_string())?;
    let path = uri.path_and_query().map_or("/", |p| p.as_str());
    let authority = uri.authority().map(|a| a.as_str()).unwrap_or_default();
    let request = Request::builder()
        .method(Method::POST)
        .uri(path)
        .header(HOST, authority)
        .header(CONTENT_TYPE, "application/json")
        .body(Full::new(Bytes::from(body)))
        .map_err(|e| e.to_string())?;

    let (head, body) = netd_http::send(stream, request).await.map_err(|e| refused(&e))?;
    let status = head.status;
    let body = body.read(MAX_ANSWER).await.map_err(|e| format!("its answer: {e}"))?;
    let signed: Signed = match serde_json::from_slice(&body) {
        Ok(s) => s,
        Err(_) if status != StatusCode::OK => return Err(format!("it answered {status}")),
        Err(e) => return Err(format!("its answer cannot be read: {e}")),
    };
    match signed.result {
        Some(r) if signed.success => Ok(r.certificate),
        _ => {
            let why: Vec<String> = signed.errors.into_iter().map(|c| c.message).collect();
            // Users see this text, so bound it and strip control characters.
            let why: String = why.join("; ").chars().filter(|c| !c.is_control()).take(200).collect();
            // cfssl 1.2 rejects Ed25519 requests with this message.
            let old = match why.contains("algorithm unimplemented") {
                true => {
                    " (nodes have Ed25519 keys, which this version of the signer does not know: a newer one is needed)"
                }
                false => "",
            };
            Err(format!("it refused ({status}): {why}{old}"))
        }
    }
}

/// Returns the issuer's and the root's names if they differ, which means that an intermediate CA signed.
fn issued_below(pem: &str, root: &str) -> Option<(String, String)> {
    let read = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).ok();
    let (leaf, root) = (read(pem)?, read(root)?);
    let (_, leaf) = X509Certificate::from_der(&leaf).ok()?;
    let (_, root) = X509Certificate::from_der(&root).ok()?;
    let names = (leaf.issuer().to_string(), root.subject().to_string());
    (names.0 != names.1).then_some(names)
}

fn refused(e: &hyper::Error) -> String {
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
    /// Certifies a node.
    pub async fn certify(&self, csr: &Csr, who: &Subject) -> Result<Issued, IdentityError> {
        if !self.outside.is_empty() || !self.ca.root().signs() {
            if let Some(issued) = sign_outside(self.outside, self.tls, self.ca, csr, who).await? {
                return Ok(issued);
            }
            tracing::warn!("the external signer signs for another root; try: netctl cluster ca rotate --ca-cert FILE");
        }
        self.ca.sign(csr, who, self.life)
    }
}
