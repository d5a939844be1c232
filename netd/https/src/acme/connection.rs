//! The HTTPS client through which instant-acme talks to the CA.
//!
//! The library's own client takes roots only from a file, has no timeout, and hides `Retry-After`.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use hyper::{
    Request, Uri,
    body::Bytes,
    header::{HOST, RETRY_AFTER},
};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use netd_http::BoxError;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

use crate::Authority;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for each of the CA's addresses. Hosts often have an IPv6 route that leads nowhere.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// Opens a new connection for each request. Clones share the recorded `Retry-After`.
#[derive(Clone)]
pub(super) struct Connector {
    tls: TlsConnector,
    retry_after_secs: Arc<AtomicU64>,
}

impl Connector {
    pub(super) fn new(authority: &Authority) -> Result<Connector, String> {
        // instant-acme would panic on a malformed URL.
        authority
            .directory
            .parse::<Uri>()
            .map_err(|e| format!("acme-directory is no URL: {e}"))?;

        let (certificates, error_if_empty) = match &authority.roots {
            Some(pem) => (
                CertificateDer::pem_slice_iter(pem.as_bytes())
                    .map_while(Result::ok)
                    .collect(),
                "acme-ca has no readable certificate; try: netctl cluster update acme-ca=FILE",
            ),
            None => (
                rustls_native_certs::load_native_certs().certs,
                "the leader's host trusts no CA; hint: install the package ca-certificates on all managers",
            ),
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() {
            return Err(error_if_empty.into());
        }

        let config = ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Connector {
            tls: Arc::new(config).into(),
            retry_after_secs: Arc::default(),
        })
    }

    /// Returns the latest `Retry-After` of an error response, or 0 if there was none.
    pub(super) fn retry_after_secs(&self) -> u64 {
        self.retry_after_secs.load(Ordering::Relaxed)
    }

    async fn send(&self, mut request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, BoxError> {
        let uri = request.uri().clone();
        let (Some("https"), Some(server)) = (uri.scheme_str(), uri.authority()) else {
            return Err("it is no https URL".into());
        };
        let host = server.host().trim_matches(['[', ']']);
        let tcp = connect(host, server.port_u16().unwrap_or(443)).await?;
        let tls = self.tls.connect(ServerName::try_from(host.to_owned())?, tcp).await?;

        request.headers_mut().insert(HOST, server.as_str().parse()?);
        *request.uri_mut() = uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
        let (parts, body) = netd_http::send(tls, request).await?;
        if !parts.status.is_success()
            && let Some(retry_after_secs) = parts
                .headers
                .get(RETRY_AFTER)
                .and_then(|value| parse_retry_after(value.to_str().ok()?))
        {
            self.retry_after_secs.store(retry_after_secs, Ordering::Relaxed);
        }

        let body = body.read(MAX_RESPONSE_BYTES).await?;
        Ok(BytesResponse {
            parts,
            body: Box::new(body),
        })
    }
}

/// Tries the host's addresses in turn.
async fn connect(host: &str, port: u16) -> Result<TcpStream, BoxError> {
    let mut last_error = "its name has no address".into();
    for address in tokio::net::lookup_host((host, port)).await? {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(tcp)) => return Ok(tcp),
            Ok(Err(e)) => last_error = e.into(),
            Err(_) => last_error = format!("{address} does not answer").into(),
        }
    }
    Err(last_error)
}

/// Converts a `Retry-After`, which is a number or a date (RFC 9110 10.2.3), to seconds from now.
#[allow(clippy::disallowed_methods, reason = "the I/O shell may read the clock")]
fn parse_retry_after(text: &str) -> Option<u64> {
    if let Ok(seconds) = text.trim().parse() {
        return Some(seconds);
    }
    let date = httpdate::parse_http_date(text).ok()?;
    Some(date.duration_since(SystemTime::now()).ok()?.as_secs())
}

impl HttpClient for Connector {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let connector = self.clone();
        let uri = request.uri().clone();
        Box::pin(async move {
            let response = timeout(REQUEST_TIMEOUT, connector.send(request))
                .await
                .unwrap_or_else(|_| Err("no answer in time".into()));
            response.map_err(|e| Error::Other(format!("cannot ask {uri}: {e}").into()))
        })
    }
}
