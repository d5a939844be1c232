//! The cluster's account at the CA: its key, its creation, and its binding to an account of the user's.
//!
//! Commercial CAs create an ACME account only with an *external account binding* (RFC 8555 7.3.4), a signature by a
//! key that the user has copied from the CA's web site. instant-acme sends a binding only with an account key that it
//! generates itself. netd's key exists earlier, because the proxy answers challenges with its thumbprint. So this
//! module builds that one request.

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
use crate::{
    Authority,
    env_file::{self, EnvFileError},
};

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

/// The credentials for an external account binding. It has no `Debug`, since it holds a key.
pub struct ExternalAccount {
    key_id: String,
    hmac_key: Vec<u8>,
}

/// Why a secret holds no [`ExternalAccount`]. The text completes the sentence "the secret NAME ...".
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ExternalAccountError {
    #[error(transparent)]
    File(#[from] EnvFileError),
    #[error("does not set {0}")]
    Missing(&'static str),
    #[error("has an EAB_HMAC_KEY that is not Base64")]
    NotBase64,
}

impl ExternalAccount {
    /// Parses an env file with `EAB_KID` and `EAB_HMAC_KEY`.
    ///
    /// It also accepts the names that other ACME clients use, such as `LEGO_EAB_HMAC` and `keyId`.
    pub fn parse(bytes: &[u8]) -> Result<ExternalAccount, ExternalAccountError> {
        let variables = env_file::parse(bytes)?;
        let key_id = find_by_ending(&variables, &["KID", "KEYID"]).ok_or(ExternalAccountError::Missing("EAB_KID"))?;
        let hmac_key =
            find_by_ending(&variables, &["MACKEY", "HMAC"]).ok_or(ExternalAccountError::Missing("EAB_HMAC_KEY"))?;

        // The RFC recommends the alphabet for URLs, but some CAs show the standard one.
        let hmac_key = hmac_key.trim_end_matches('=').replace('+', "-").replace('/', "_");
        Ok(ExternalAccount {
            key_id: key_id.to_owned(),
            hmac_key: BASE64_URL_SAFE_NO_PAD
                .decode(hmac_key)
                .map_err(|_| ExternalAccountError::NotBase64)?,
        })
    }

    /// Returns the binding of `key` to this account, for a request to `url`.
    fn bind(&self, key: &AccountKey, url: &str) -> Result<Value, Error> {
        let header = json!({"alg": "HS256", "kid": self.key_id, "url": url});
        let hmac_key = hmac::Key::new(hmac::HMAC_SHA256, &self.hmac_key);
        sign_jws(&header, &key.jwk, |input| Ok(hmac::sign(&hmac_key, input)))
    }
}

/// Returns the value of a variable whose name has one of the `endings`, regardless of case and underscores.
fn find_by_ending<'a>(variables: &'a env_file::Variables, endings: &[&str]) -> Option<&'a str> {
    variables.iter().find_map(|(name, value)| {
        let name = name.to_ascii_uppercase().replace('_', "");
        let is_wanted = endings.iter().any(|ending| name.ends_with(ending));
        (is_wanted && !value.is_empty()).then_some(value.as_str())
    })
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
        "externalAccountBinding": external_account.bind(key, url)?,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binding_is_read_under_the_names_and_alphabets_of_other_clients() {
        for text in [
            "EAB_KID=id\nEAB_HMAC_KEY=-_8",
            "export LEGO_EAB_KID='id'\r\nexport LEGO_EAB_HMAC=\"+/8=\"\r\n",
            "b64MacKey = -_8\nkeyId = id",
        ] {
            let account = ExternalAccount::parse(text.as_bytes()).unwrap();
            assert_eq!((account.key_id.as_str(), account.hmac_key), ("id", vec![0xfb, 0xff]));
        }
        for (text, error) in [
            ("EAB_KID=\nEAB_HMAC_KEY=-_8", ExternalAccountError::Missing("EAB_KID")),
            ("EAB_KID=id", ExternalAccountError::Missing("EAB_HMAC_KEY")),
            ("EAB_KID=id\nEAB_HMAC_KEY=<key>", ExternalAccountError::NotBase64),
        ] {
            assert_eq!(ExternalAccount::parse(text.as_bytes()).err(), Some(error));
        }
    }
}
