//! `token://host[:port]/TOKEN`: asks one manager for all the others.
//!
//! As in a join, the manager must match the CA that the token pins before it gets the secret. Nothing is announced,
//! because the log lists the managers.

use std::time::Duration;

use futures_util::future::BoxFuture;
use netd_agent::join_client;
use netd_config::registry_url::{Url, bad_url};
use netd_identity::JoinToken;
use tokio::net::lookup_host;

use super::{DiscoverError, Registry, valid_addresses};

pub(super) struct TokenRegistry {
    url: Url,
    token: JoinToken,
}

impl TokenRegistry {
    pub(super) fn new(url: Url) -> Result<TokenRegistry, DiscoverError> {
        let hint = "token://198.51.100.1:2377/TOKEN, with the token of netctl cluster token worker";
        // Keep the token out of error messages.
        let token = url
            .path
            .parse()
            .map_err(|_| bad_url("the path of token://", "is not a valid token", hint))?;
        Ok(TokenRegistry { url, token })
    }

    /// Returns the list from the first host of the URL that provides one.
    async fn list_managers(&self) -> Result<Vec<String>, DiscoverError> {
        let mut failures = Vec::new();
        for host in &self.url.hosts {
            let addrs = match lookup_host(host).await {
                Ok(addrs) => addrs.collect::<Vec<_>>(),
                Err(e) => {
                    failures.push(format!("{host}: {e}"));
                    continue;
                }
            };
            for addr in addrs {
                match join_client::list_managers(&self.token, addr).await {
                    Ok(found) => return Ok(valid_addresses(found)),
                    Err(e) => failures.push(e.to_string()),
                }
            }
        }
        Err(DiscoverError::Unreachable {
            url: self.url.to_string(),
            why: failures.join("; "),
        })
    }
}

impl Registry for TokenRegistry {
    fn list(&mut self) -> BoxFuture<'_, Result<Vec<String>, DiscoverError>> {
        Box::pin(self.list_managers())
    }

    fn announce<'a>(&'a mut self, _addr: &'a str) -> BoxFuture<'a, Result<Duration, DiscoverError>> {
        Box::pin(async { Ok(self.url.ttl) })
    }

    fn withdraw(&mut self) -> BoxFuture<'_, Result<(), DiscoverError>> {
        Box::pin(async { Ok(()) })
    }
}
