//! HTTPS for instant-acme. Its own client takes roots only from a file, has no time limit, and hides `Retry-After`.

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

/// For one request.
const PATIENCE: Duration = Duration::from_secs(30);
/// For one of the CA's addresses. Hosts often have a route for IPv6 that leads nowhere.
const CONNECTING: Duration = Duration::from_secs(5);
/// In bytes.
const MAX_ANSWER: usize = 256 << 10;

#[derive(Clone)]
pub(super) struct Connector {
    tls: TlsConnector,
    pause: Arc<AtomicU64>,
}

impl Connector {
    pub(super) fn new(authority: &Authority) -> Result<Connector, String> {
        // The library would panic.
        authority
            .directory
            .parse::<Uri>()
            .map_err(|e| format!("acme-directory is no URL: {e}"))?;
        let (certificates, none) = match &authority.roots {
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
            return Err(none.into());
        }
        let config = ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Connector {
            tls: Arc::new(config).into(),
            pause: Arc::default(),
        })
    }

    /// The `Retry-After` of the last refusal, in seconds.
    pub(super) fn demanded_pause(&self) -> u64 {
        self.pause.load(Ordering::Relaxed)
    }

    async fn send(&self, mut request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, BoxError> {
        let uri = request.uri().clone();
        let server = uri
            .authority()
            .filter(|_| uri.scheme_str() == Some("https"))
            .ok_or("it is no https URL")?;
        let host = server.host().trim_matches(['[', ']']);
        let tcp = connect(host, server.port_u16().unwrap_or(443)).await?;
        let tls = self.tls.connect(ServerName::try_from(host.to_owned())?, tcp).await?;

        request.headers_mut().insert(HOST, server.as_str().parse()?);
        *request.uri_mut() = uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
        let (parts, body) = netd_http::send(tls, request).await?;
        if !parts.status.is_success()
            && let Some(pause) = parts
                .headers
                .get(RETRY_AFTER)
                .and_then(|value| seconds(value.to_str().ok()?))
        {
            self.pause.store(pause, Ordering::Relaxed);
        }
        let body = body.read(MAX_ANSWER).await?;
        Ok(BytesResponse {
            parts,
            body: Box::new(body),
        })
    }
}

async fn connect(host: &str, port: u16) -> Result<TcpStream, BoxError> {
    let mut last = "its name has no address".into();
    for address in tokio::net::lookup_host((host, port)).await? {
        match timeout(CONNECTING, TcpStream::connect(address)).await {
            Ok(Ok(tcp)) => return Ok(tcp),
            Ok(Err(e)) => last = e.into(),
            Err(_) => last = format!("{address} does not answer").into(),
        }
    }
    Err(last)
}

/// A number or a date (RFC 9110 10.2.3).
#[allow(clippy::disallowed_methods, reason = "the I/O shell may read the clock")]
fn seconds(text: &str) -> Option<u64> {
    let until = || {
        httpdate::parse_http_date(text)
            .ok()?
            .duration_since(SystemTime::now())
            .ok()
    };
    text.trim().parse().ok().or_else(|| Some(until()?.as_secs()))
}

impl HttpClient for Connector {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let (connector, uri) = (self.clone(), request.uri().clone());
        Box::pin(async move {
            let answer = timeout(PATIENCE, connector.send(request))
                .await
                .unwrap_or_else(|_| Err("no answer in time".into()));
            answer.map_err(|e| Error::Other(format!("cannot ask {uri}: {e}").into()))
        })
    }
}
