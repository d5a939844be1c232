//! The HTTPS client through which instant-acme talks to the CA.
//!
//! The library's own client takes roots only from a file and has no timeout. The library also hides the status and
//! the `Retry-After` of an error response, so this client turns such a response into an [`ErrorResponse`] itself.

use std::{pin::Pin, sync::Arc, time::Duration};

use hyper::{
    Request, Response, Uri,
    body::Bytes,
    header::{HOST, HeaderValue, USER_AGENT},
};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use netd_support::http::BoxError;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use serde::Deserialize;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

use super::failure::{BAD_NONCE, ErrorResponse};
use crate::{Authority, OrderFailure};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for each of the CA's addresses. Hosts often have an IPv6 route that leads nowhere.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// The parts of the CA's directory that netd uses without instant-acme.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Directory {
    pub(super) new_nonce: String,
    pub(super) new_account: String,
    pub(super) renewal_info: Option<String>,
}

/// Opens a new connection for each request.
#[derive(Clone)]
pub(super) struct Connector {
    tls: TlsConnector,
}

impl Connector {
    pub(super) fn new(authority: &Authority) -> Result<Connector, OrderFailure> {
        // instant-acme would panic on a malformed URL.
        authority.directory.parse::<Uri>().map_err(|e| {
            OrderFailure::new(
                &format!("acme-directory is no URL: {e}"),
                "netctl cluster update acme-directory=URL",
            )
        })?;

        let (certificates, error_if_empty) = match &authority.roots {
            Some(pem) => (
                CertificateDer::pem_slice_iter(pem.as_bytes())
                    .map_while(Result::ok)
                    .collect(),
                OrderFailure::new(
                    "acme-ca has no readable certificate",
                    "netctl cluster update acme-ca=FILE",
                ),
            ),
            None => (
                rustls_native_certs::load_native_certs().certs,
                OrderFailure::new(
                    "the leader's host trusts no CA",
                    "install the package ca-certificates on all managers",
                ),
            ),
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() {
            return Err(error_if_empty);
        }

        let config = ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .map_err(|e| OrderFailure::new(&e.to_string(), ""))?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Connector {
            tls: Arc::new(config).into(),
        })
    }

    pub(super) async fn get(&self, url: &str) -> Result<Response<Bytes>, Error> {
        self.exchange(Request::get(url).body(BodyWrapper::default())?).await
    }

    pub(super) async fn directory(&self, authority: &Authority) -> Result<Directory, Error> {
        Ok(serde_json::from_slice(self.get(&authority.directory).await?.body())?)
    }

    /// Sends a request, and fails unless the response is a success.
    pub(super) async fn exchange(&self, request: Request<BodyWrapper<Bytes>>) -> Result<Response<Bytes>, Error> {
        let uri = request.uri().clone();
        let method = request.method().clone();
        let response = self.send_with_timeout(request).await?;
        match ErrorResponse::of(&method, &uri, &response) {
            Some(error) => Err(Error::Other(Box::new(error))),
            None => Ok(response),
        }
    }

    async fn send_with_timeout(&self, request: Request<BodyWrapper<Bytes>>) -> Result<Response<Bytes>, Error> {
        let uri = request.uri().clone();
        let response = timeout(REQUEST_TIMEOUT, self.send(request))
            .await
            .unwrap_or_else(|_| Err("no answer in time".into()));
        response.map_err(|e| Error::Other(format!("cannot ask {uri}: {e}").into()))
    }

    async fn send(&self, mut request: Request<BodyWrapper<Bytes>>) -> Result<Response<Bytes>, BoxError> {
        let uri = request.uri().clone();
        let (Some("https"), Some(server)) = (uri.scheme_str(), uri.authority()) else {
            return Err("it is no https URL".into());
        };
        let host = server.host().trim_matches(['[', ']']);
        let tcp = connect(host, server.port_u16().unwrap_or(443)).await?;
        let tls = self.tls.connect(ServerName::try_from(host.to_owned())?, tcp).await?;

        request.headers_mut().insert(HOST, server.as_str().parse()?);
        // RFC 8555 6.1 demands this header.
        let agent = request.headers_mut().entry(USER_AGENT);
        agent.or_insert(HeaderValue::from_static("netd"));
        *request.uri_mut() = uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
        let (parts, body) = netd_support::http::send(tls, request).await?;
        Ok(Response::from_parts(parts, body.read(MAX_RESPONSE_BYTES).await?))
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

impl HttpClient for Connector {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let connector = self.clone();
        Box::pin(async move {
            let uri = request.uri().clone();
            let method = request.method().clone();
            let response = connector.send_with_timeout(request).await?;

            // The library repeats a request whose nonce was refused, so it must see that response.
            if let Some(error) = ErrorResponse::of(&method, &uri, &response)
                && error.kind() != BAD_NONCE
            {
                return Err(Error::Other(Box::new(error)));
            }
            let (parts, body) = response.into_parts();
            Ok(BytesResponse {
                parts,
                body: Box::new(body),
            })
        })
    }
}
