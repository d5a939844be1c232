//! The self-signed certificate that the proxy presents when it has none for the name that a client asks for.
//!
//! A front proxy that ends TLS and opens its own TLS connection needs a handshake before the first order can succeed,
//! since it also sends the CA's challenge that way. It often names no host at all, as in its health checks.

use model::ApiError;

/// The name under which the managers store the certificate and its key among their secrets.
pub const SECRET: &str = "https.placeholder";

/// Returns a new certificate and its key, as PEM. Its name is reserved (RFC 2606), so it is valid for no site.
pub fn generate() -> Result<Vec<u8>, ApiError> {
    let made = rcgen::generate_simple_self_signed(["netd-proxy.invalid".to_owned()])
        .map_err(|e| ApiError::internal("making a certificate", e))?;
    Ok((made.cert.pem() + &made.signing_key.serialize_pem()).into_bytes())
}
