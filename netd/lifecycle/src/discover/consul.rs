//! Discovery through Consul. Each key is bound to a session and expires with it.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use futures_util::future::BoxFuture;
use hyper::Method;
use netd_config::registry_url::Url;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    DiscoverError, FOLDER, Registry,
    hosts::Hosts,
    http::{self, HttpAnswer},
    valid_addresses,
};

/// Consul's minimum session TTL.
const MIN_TTL: Duration = Duration::from_secs(10);

pub(super) struct Consul {
    hosts: Hosts,
    /// The session and the key of the current announcement.
    session: Option<String>,
    key: Option<String>,
}

/// An entry of the key-value store. Its value is in base64.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Pair {
    value: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
struct ConsulSession {
    id: String,
}

impl Consul {
    pub(super) fn new(url: Url) -> Consul {
        Consul {
            hosts: Hosts::new(url),
            session: None,
            key: None,
        }
    }

    fn key_prefix(&self) -> String {
        match self.hosts.url.path.as_str() {
            "" => format!("/v1/kv/{FOLDER}/"),
            path => format!("/v1/kv/{path}/{FOLDER}/"),
        }
    }

    async fn put(&self, path: &str, body: Vec<u8>) -> Result<HttpAnswer, DiscoverError> {
        http::request(&self.hosts, Method::PUT, path, body).await
    }

    /// Renews the current session, or creates a new one.
    async fn ensure_session(&mut self) -> Result<String, DiscoverError> {
        if let Some(id) = self.session.clone() {
            let renewed = self.put(&format!("/v1/session/renew/{id}"), Vec::new()).await?;
            match renewed.status {
                200 => return Ok(id),
                // The session expired, and its key with it.
                404 => self.session = None,
                _ => return Err(renewed.unexpected_answer(&self.hosts.url)),
            }
        }

        // Without checks only the TTL ends the session. By default, restarting the Consul agent would too.
        let body = json!({
            "Name": "netd",
            "TTL": format!("{}s", self.session_ttl().as_secs()),
            "Behavior": "delete",
            "LockDelay": "0s",
            "Checks": [],
            "NodeChecks": [],
        });
        let created = self.put("/v1/session/create", body.to_string().into_bytes()).await?;
        let ConsulSession { id } = created.json(&self.hosts.url)?;
        // The id becomes part of later URLs.
        if id.is_empty() || !id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
            return Err(created.unexpected_answer(&self.hosts.url));
        }
        self.session = Some(id.clone());
        Ok(id)
    }

    /// How long a session lives.
    fn session_ttl(&self) -> Duration {
        self.hosts.url.ttl.max(MIN_TTL)
    }

    /// Writes `addr` under a key that this node's session holds. Returns the session's TTL.
    async fn register(&mut self, addr: &str) -> Result<Duration, DiscoverError> {
        let session = self.ensure_session().await?;
        let key = format!("{}{}", self.key_prefix(), encode_key(addr));
        if let Some(old) = self.key.as_ref().filter(|old| **old != key) {
            self.delete(old).await?;
        }
        // The old key is remembered until it is gone, since the session would keep it alive.
        self.key = Some(key.clone());

        let acquire = format!("{key}?acquire={session}");
        for _ in 0..2 {
            let response = self.put(&acquire, addr.as_bytes().to_vec()).await?;
            let acquired: bool = response.json(&self.hosts.url)?;
            if acquired {
                return Ok(self.session_ttl());
            }
            // A session from this node's previous run holds the key. Delete it, and try once more.
            self.delete(&key).await?;
        }
        Err(DiscoverError::UnexpectedAnswer {
            url: self.hosts.url.to_string(),
            why: format!("another session holds {addr}"),
        })
    }

    async fn delete(&self, key: &str) -> Result<(), DiscoverError> {
        let deleted = http::request(&self.hosts, Method::DELETE, key, Vec::new()).await?;
        deleted.json::<Value>(&self.hosts.url).map(|_| ())
    }
}

/// Encodes an address for a key: Consul 1.21.5 accepts only letters, digits and `,_./-?&=`. Readers use the value, not
/// the key.
fn encode_key(addr: &str) -> String {
    let escape = |c| match c {
        ':' => ',',
        '[' | ']' => '=',
        c => c,
    };
    addr.chars().map(escape).collect()
}

/// The addresses in an answer.
pub(super) fn parse_addresses(answer: &HttpAnswer, url: &Url) -> Result<Vec<String>, DiscoverError> {
    let found: Vec<Pair> = answer.json(url)?;
    let text = |pair: Pair| String::from_utf8(STANDARD.decode(pair.value?).ok()?).ok();
    Ok(valid_addresses(found.into_iter().filter_map(text)))
}

impl Registry for Consul {
    fn list(&mut self) -> BoxFuture<'_, Result<Vec<String>, DiscoverError>> {
        Box::pin(async move {
            let path = format!("{}?recurse=true", self.key_prefix());
            let answer = http::request(&self.hosts, Method::GET, &path, Vec::new()).await?;
            if answer.status == 404 {
                return Ok(Vec::new());
            }
            parse_addresses(&answer, &self.hosts.url)
        })
    }

    fn announce<'a>(&'a mut self, addr: &'a str) -> BoxFuture<'a, Result<Duration, DiscoverError>> {
        Box::pin(self.register(addr))
    }

    fn withdraw(&mut self) -> BoxFuture<'_, Result<(), DiscoverError>> {
        Box::pin(async move {
            if let Some(key) = self.key.take() {
                self.delete(&key).await?;
            }
            match self.session.take() {
                Some(id) => {
                    let path = format!("/v1/session/destroy/{id}");
                    self.put(&path, Vec::new())
                        .await?
                        .json::<Value>(&self.hosts.url)
                        .map(|_| ())
                }
                None => Ok(()),
            }
        })
    }
}
