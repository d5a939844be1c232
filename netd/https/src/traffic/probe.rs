//! Finds out which protocol a port speaks, from its reply to the first bytes that a client of each would send.
//!
//! Caddy's error does not tell: a TLS server that receives plain HTTP often just closes the connection, and so does
//! an application that crashes.

use std::{io, net::Ipv4Addr, sync::Arc};

use model::spec::UpstreamProtocol::{self, H2c, Http, Tls};
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use serde::{Deserialize, Serialize};

/// So many bytes of a reply identify its protocol.
pub const REPLY_BYTES: usize = 5;

/// Asks about the server as a whole, so that no page of the application runs (RFC 9110 9.3.7).
const HTTP_REQUEST: &[u8] =
    b"OPTIONS * HTTP/1.1\r\nHost: localhost\r\nUser-Agent: netd-probe\r\nConnection: close\r\n\r\n";
/// The client's preface, and an empty frame of settings (RFC 9113 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const HTTP2_SETTINGS: u8 = 4;
/// The types of TLS records, and the first byte of their version (RFC 8446 5.1).
const TLS_ALERT: u8 = 21;
const TLS_HANDSHAKE: u8 = 22;
const TLS_MAJOR_VERSION: u8 = 3;

/// What a probe has observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Finding {
    Speaks(UpstreamProtocol),
    /// The port accepts connections, but replies in none of the protocols.
    UnknownProtocol,
    NoConnection,
}

/// Tries the protocols until the port replies in one. The `configured` one comes first, since a port may speak several.
///
/// `exchange` opens a new connection, sends its argument, and returns the first [`REPLY_BYTES`] bytes of the reply, or
/// as many as arrive in time. It fails only if it cannot connect.
pub fn identify(configured: UpstreamProtocol, mut exchange: impl FnMut(&[u8]) -> io::Result<Vec<u8>>) -> Finding {
    // Some TLS servers explain their refusal in plain HTTP, so TLS is tried before it.
    let others = [Tls, Http, H2c].into_iter().filter(|other| *other != configured);
    for protocol in [configured].into_iter().chain(others) {
        let Some(greeting) = greeting(protocol) else { continue };
        match exchange(&greeting) {
            Ok(reply) if protocol_of_reply(&reply) == Some(protocol) => return Finding::Speaks(protocol),
            Ok(_) => {}
            Err(_) => return Finding::NoConnection,
        }
    }
    Finding::UnknownProtocol
}

fn greeting(protocol: UpstreamProtocol) -> Option<Vec<u8>> {
    match protocol {
        Http => Some(HTTP_REQUEST.to_vec()),
        H2c => Some(HTTP2_PREFACE.to_vec()),
        Tls => client_hello(),
        _ => None,
    }
}

/// Returns the first message of a TLS handshake. The probe never continues it, so it needs no trusted roots.
fn client_hello() -> Option<Vec<u8>> {
    let config = ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
        .with_safe_default_protocol_versions()
        .ok()?
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let mut connection = ClientConnection::new(Arc::new(config), Ipv4Addr::LOCALHOST.into()).ok()?;

    let mut hello = Vec::new();
    connection.write_tls(&mut hello).ok()?;
    Some(hello)
}

fn protocol_of_reply(reply: &[u8]) -> Option<UpstreamProtocol> {
    match reply {
        [b'H', b'T', b'T', b'P', b'/', ..] => Some(Http),
        [TLS_ALERT | TLS_HANDSHAKE, TLS_MAJOR_VERSION, ..] => Some(Tls),
        // A frame begins with three bytes of length, its type and its flags.
        [0, _, _, HTTP2_SETTINGS, 0, ..] => Some(H2c),
        _ => None,
    }
}
