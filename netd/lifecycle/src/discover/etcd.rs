//! Discovery through etcd v3, by its gateway (gRPC as JSON over HTTP). Each key is bound to a lease and expires
//! with it.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use futures_util::future::BoxFuture;
use hyper::Method;
use netd_config::registry_url::{MAX_ADDRESSES, Url};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    DiscoverError, FOLDER, Registry,
    hosts::Hosts,
    http::{self, HttpAnswer},
    valid_addresses,
};

pub(super) struct Etcd {
    hosts: Hosts,
    /// Key and lease of the current announcement.
    announcement: Option<(String, String)>,
}

/// The response of `kv/range`. Keys and values are in base64.
#[derive(Deserialize)]
struct Range {
    #[serde(default)]
    kvs: Vec<Pair>,
}

#[derive(Deserialize)]
struct Pair {
    #[serde(default)]
    value: String,
}

#[derive(Deserialize)]
struct Lease {
    #[serde(rename = "ID")]
    id: String,
    /// Seconds that it was granted for.
    #[serde(rename = "TTL", default)]
    ttl: String,
}

impl Etcd {
    pub(super) fn new(url: Url) -> Etcd {
        Etcd {
            hosts: Hosts::new(url),
            announcement: None,
        }
    }

    fn key_prefix(&self) -> String {
        match self.hosts.url.path.as_str() {
            "" => format!("/{FOLDER}/"),
            path => format!("/{path}/{FOLDER}/"),
        }
    }

    /// Calls `/v3/METHOD`, and falls back to `/v3beta/METHOD` for etcd before 3.4.
    async fn call(&self, method: &str, body: Value) -> Result<HttpAnswer, DiscoverError> {
        let body = body.to_string().into_bytes();
        let answer = http::request(&self.hosts, Method::POST, &format!("/v3/{method}"), body.clone()).await?;
        // The gateway answers an unknown path with plain `Not Found`, and an unknown key or lease with JSON.
        let is_unknown_path = answer.status == 404
            && serde_json::from_slice::<Value>(&answer.body).map_or(true, |json| !json.is_object());
        if is_unknown_path {
            http::request(&self.hosts, Method::POST, &format!("/v3beta/{method}"), body).await
        } else {
            Ok(answer)
        }
    }

    /// Writes or renews the key of `addr`. Returns the TTL that etcd has granted.
    async fn register(&mut self, addr: &str) -> Result<Duration, DiscoverError> {
        // Move the key to a new lease each time, because renewal is a streaming call in this API.
        let ttl = self.hosts.url.ttl.as_secs().to_string();
        let lease: Lease = self
            .call("lease/grant", json!({ "TTL": ttl }))
            .await?
            .json(&self.hosts.url)?;

        let key = format!("{}{addr}", self.key_prefix());
        let body = json!({ "key": STANDARD.encode(&key), "value": STANDARD.encode(addr), "lease": lease.id });
        let _: Value = self.call("kv/put", body).await?.json(&self.hosts.url)?;
        let granted = lease.ttl.parse().map_or(self.hosts.url.ttl, Duration::from_secs);

        if let Some((old, lease)) = self.announcement.replace((key.clone(), lease.id)) {
            if old != key {
                self.delete(&old).await?;
            }
            // The old lease is now unused. It does not matter if it has already expired.
            self.call("lease/revoke", json!({ "ID": lease })).await?;
        }
        Ok(granted)
    }

    async fn delete(&self, key: &str) -> Result<(), DiscoverError> {
        let body = json!({ "key": STANDARD.encode(key) });
        let _: Value = self.call("kv/deleterange", body).await?.json(&self.hosts.url)?;
        Ok(())
    }
}

/// The end of the key range for `prefix`: its last byte plus one, as etcd defines it.
fn range_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    // The prefix ends with a slash, so the increment cannot overflow.
    if let Some(last) = end.last_mut() {
        *last = last.saturating_add(1);
    }
    end
}

/// The addresses in an answer.
pub(super) fn parse_addresses(answer: &HttpAnswer, url: &Url) -> Result<Vec<String>, DiscoverError> {
    let found: Range = answer.json(url)?;
    let text = |pair: Pair| String::from_utf8(STANDARD.decode(pair.value).ok()?).ok();
    Ok(valid_addresses(found.kvs.into_iter().filter_map(text)))
}

impl Registry for Etcd {
    fn list(&mut self) -> BoxFuture<'_, Result<Vec<String>, DiscoverError>> {
        Box::pin(async move {
            let key_prefix = self.key_prefix();
            let body = json!({
                "key": STANDARD.encode(&key_prefix),
                "range_end": STANDARD.encode(range_end(&key_prefix)),
                "limit": MAX_ADDRESSES.to_string(),
            });
            parse_addresses(&self.call("kv/range", body).await?, &self.hosts.url)
        })
    }

    fn announce<'a>(&'a mut self, addr: &'a str) -> BoxFuture<'a, Result<Duration, DiscoverError>> {
        Box::pin(self.register(addr))
    }

    fn withdraw(&mut self) -> BoxFuture<'_, Result<(), DiscoverError>> {
        Box::pin(async move {
            let Some((key, lease)) = self.announcement.take() else {
                return Ok(());
            };
            self.delete(&key).await?;
            // An expired lease counts as revoked.
            self.call("lease/revoke", json!({ "ID": lease })).await.map(|_| ())
        })
    }
}
