//! Stores the registry logins that clients send with `--with-registry-auth`.
//!
//! Each service keeps its logins in secrets of its own, which Docker's clients do not see. `operations` calls
//! [`store`] before it writes a service, and [`release`] afterwards.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use model::{
    Code, Name,
    api::{ChangeAnswer, FileSpec, Payload, ServiceInfo},
    spec::image,
};
use netd_client::Client;
use netd_deployments::logins::{HIDDEN_PREFIX, OWNER_LABEL, credentials_of};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    Error, Result,
    ids::random_id,
    json::{self, is_default},
};

/// The content of `X-Registry-Auth`.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Login {
    username: String,
    password: String,
    auth: String,
    identitytoken: String,
    registrytoken: String,
    serveraddress: String,
}

/// Decodes `X-Registry-Auth` to a secret's data. Returns `None` for the empty login that anonymous clients send.
pub fn decode_login(header: &str, image: &str) -> Result<Option<Payload>> {
    // Accept both alphabets of base64, with or without padding.
    let text = header.trim_end_matches('=').replace('+', "-").replace('/', "_");
    // The decoders' errors are dropped, because they would quote the password.
    let login = BASE64_URL_SAFE_NO_PAD
        .decode(text)
        .ok()
        .and_then(|bytes| json::from_slice(&bytes).ok());
    let mut login: Login = login.ok_or_else(|| Error::invalid("invalid X-Registry-Auth header: not JSON in base64"))?;

    login.serveraddress.clear();
    if is_default(&login) {
        return Ok(None);
    }

    // With the registry recorded, nodes withhold the login if the image moves to another registry.
    login.serveraddress = image::registry(image).to_owned();
    Ok(Some(Payload(json!(login).to_string().into())))
}

/// Stores the login in `header`, and returns the name of its secret, or `None` for an empty login.
///
/// The secret `current` is reused if it has the same content.
pub(super) async fn store(
    netd: &Client,
    service: &Name,
    header: &str,
    image: &str,
    current: Option<String>,
) -> Result<Option<String>> {
    let Some(data) = decode_login(header, image)? else {
        return Ok(None);
    };
    let secret = FileSpec {
        data,
        labels: [(OWNER_LABEL.into(), service.to_string())].into(),
        ..FileSpec::default()
    };

    // netd accepts the repeated creation of a secret only if it is identical.
    if let Some(name) = current {
        match netd.put::<ChangeAnswer>(&format!("/v1/secrets/{name}"), &secret).await {
            Err(e) if e.reason == "exists" => {}
            result => return Ok(result.map(|_| Some(name))?),
        }
    }

    let name = format!("{HIDDEN_PREFIX}{}", random_id()?);
    netd.put::<ChangeAnswer>(&format!("/v1/secrets/{name}"), &secret)
        .await?;
    Ok(Some(name))
}

/// Removes those of `candidates` that the service no longer needs. Returns a warning if that fails.
pub(super) async fn release(netd: &Client, service: &Name, mut candidates: Vec<String>) -> Option<String> {
    candidates.retain(|name| crate::file::is_hidden(name));
    if candidates.is_empty() {
        return None;
    }
    let failure = remove_unused(netd, service, candidates).await.err()?;
    Some(format!(
        "old registry credentials of {service} stay stored for now: {failure}"
    ))
}

async fn remove_unused(netd: &Client, service: &Name, mut candidates: Vec<String>) -> Result<()> {
    match netd.get::<ServiceInfo>(&format!("/v1/services/{service}")).await {
        Ok(current) => candidates.retain(|name| credentials_of(&current.service).all(|used| used != name)),
        Err(e) if e.code == Code::NotFound => {}
        Err(e) => return Err(e.into()),
    }

    for name in candidates {
        netd.delete::<ChangeAnswer>(&format!("/v1/secrets/{name}")).await?;
    }
    Ok(())
}
