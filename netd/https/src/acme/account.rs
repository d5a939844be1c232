//! The cluster's account at the CA: its key, its creation, and its binding to an account of the user's.
//!
//! Commercial CAs create an ACME account only with an *external account binding* (RFC 8555 7.3.4), a signature by a
//! key that the user has copied from the CA's web site. instant-acme sends a binding only with an account key that it
//! generates itself. netd's key exists earlier, because the proxy answers challenges with its thumbprint. So this
//! module builds that one request.
//!
//! netd looks for an existing account first, because some CAs accept a binding only once.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use hyper::{Request, header::CONTENT_TYPE};
use instant_acme::{Account, BodyWrapper, Error, Key};
use model::ApiError;
use ring::{
    hmac,
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _},
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};

use super::{connection::Connector, failure::ErrorResponse};
use crate::{Authority, ExternalAccount};

/// The cluster's key for its account at any CA.
#[derive(Clone)]
pub struct AccountKey {
    pub(crate) pkcs8: Vec<u8>,
    /// The public key as a JWK, in the canonical form of RFC 7638.
    jwk: String,
    /// The JWK thumbprint of the public key (RFC 7638). It is not secret.
    pub(crate) thumbprint: String,
}

impl AccountKey {
    /// The name under which the managers store the key among their secrets.
    pub const SECRET: &str = "https.account";

    /// Generates a key, and returns it as PKCS #8.
    pub fn generate() -> Result<Vec<u8>, ApiError> {
        let (_, pkcs8) = Key::generate_pkcs8().map_err(|e| ApiError::internal("making a key", e))?;
        Ok(pkcs8.secret_pkcs8_der().to_vec())
    }

    /// Parses a stored key, or returns `None` if it is not a P-256 key.
    ///
    /// This computes the thumbprint too. instant-acme offers it only after a call to the CA, and the proxy needs
    /// it before.
    pub(crate) fn from_pkcs8(pkcs8: &[u8]) -> Option<AccountKey> {
        let pair = load_key_pair(pkcs8).ok()?;

        // An uncompressed point: one tag byte, then both coordinates.
        let (x, y) = pair.public_key().as_ref().get(1..)?.split_at_checked(32)?;
        let [x, y] = [x, y].map(|half| BASE64_URL_SAFE_NO_PAD.encode(half));
        let jwk = format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#);
        let thumbprint = BASE64_URL_SAFE_NO_PAD.encode(ring::digest::digest(&ring::digest::SHA256, jwk.as_bytes()));
        Some(AccountKey {
            pkcs8: pkcs8.to_vec(),
            jwk,
            thumbprint,
        })
    }
}

fn load_key_pair(pkcs8: &[u8]) -> Result<EcdsaKeyPair, Error> {
    EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8, &SystemRandom::new())
        .map_err(|_| Error::KeyRejected)
}

/// Returns the binding of `key` to the user's `account`, for a request to `url`.
fn sign_binding(account: &ExternalAccount, key: &AccountKey, url: &str) -> Result<Value, Error> {
    let header = json!({"alg": "HS256", "kid": account.key_id, "url": url});
    let hmac_key = hmac::Key::new(hmac::HMAC_SHA256, &account.hmac_key);
    sign_jws(&header, &key.jwk, |input| Ok(hmac::sign(&hmac_key, input)))
}

/// Finds or creates the account of `key`, and sets its contact.
pub(super) async fn sign_in(
    connector: &Connector,
    authority: &Authority,
    key: &AccountKey,
    external_account: Option<&ExternalAccount>,
) -> Result<Account, Error> {
    let contact = format!("mailto:{}", authority.email);
    let directory = authority.directory.clone();
    let pkcs8 = PrivatePkcs8KeyDer::from(key.pkcs8.clone());
    let library_key = (Key::from_pkcs8_der(pkcs8.clone_key())?, pkcs8.clone_key().into());
    let builder = Account::builder_with_http(Box::new(connector.clone()));

    let account = match external_account {
        None => builder.create_from_key(library_key, directory).await?.0,
        // Some CAs accept a binding only once, so look for the account first.
        Some(external_account) => match builder.from_key(library_key, directory.clone()).await {
            Ok((account, _)) => account,
            Err(error) if ErrorResponse::within(&error).is_some_and(ErrorResponse::is_refusal) => {
                let url = create_bound_account(connector, authority, key, external_account, &contact).await?;
                Account::builder_with_http(Box::new(connector.clone()))
                    .from_parts(url, pkcs8, directory)
                    .await?
            }
            Err(error) => return Err(error),
        },
    };

    account.update_contacts(&[&contact]).await?;
    Ok(account)
}

/// Creates the account with a binding, and returns its URL.
async fn create_bound_account(
    connector: &Connector,
    authority: &Authority,
    key: &AccountKey,
    external_account: &ExternalAccount,
    contact: &str,
) -> Result<String, Error> {
    let directory = connector.directory(authority).await?;
    let url = &directory.new_account;
    let nonce_response = connector.get(&directory.new_nonce).await?;
    let nonce = nonce_response.headers().get("replay-nonce");
    let nonce = nonce.and_then(|value| value.to_str().ok()).ok_or("the CA's nonce")?;

    let jwk: Value = serde_json::from_str(&key.jwk)?;
    let header = json!({"alg": "ES256", "jwk": jwk, "nonce": nonce, "url": url});
    let payload = json!({
        "termsOfServiceAgreed": true,
        "contact": [contact],
        "externalAccountBinding": sign_binding(external_account, key, url)?,
    });
    let pair = load_key_pair(&key.pkcs8)?;
    let body = sign_jws(&header, &payload.to_string(), |input| {
        pair.sign(&SystemRandom::new(), input).map_err(|_| Error::Crypto)
    })?;

    let request = Request::post(url)
        .header(CONTENT_TYPE, "application/jose+json")
        .body(BodyWrapper::from(body.to_string().into_bytes()))?;
    let response = connector.exchange(request).await?;
    let location = response.headers().get("location").and_then(|value| value.to_str().ok());
    Ok(location.ok_or("the URL of the new account")?.to_owned())
}

/// Builds a JSON web signature in its flattened form (RFC 7515 7.2.2).
fn sign_jws<S: AsRef<[u8]>>(
    header: &Value,
    payload: &str,
    sign: impl FnOnce(&[u8]) -> Result<S, Error>,
) -> Result<Value, Error> {
    let protected = BASE64_URL_SAFE_NO_PAD.encode(header.to_string());
    let payload = BASE64_URL_SAFE_NO_PAD.encode(payload);
    let signature = BASE64_URL_SAFE_NO_PAD.encode(sign(format!("{protected}.{payload}").as_bytes())?);
    Ok(json!({"protected": protected, "payload": payload, "signature": signature}))
}
