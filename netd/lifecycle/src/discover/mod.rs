//! Manager discovery: the URL schemes known from Swarm, behind one trait.
//!
//! | URL | source | can announce |
//! |---|---|---|
//! | `nodes://a,b,10.0.0.[1:9]:2377` | the URL itself | no |
//! | `file:///etc/netd/managers` | a file, one address or range a line, `#` comments | no |
//! | `dns://name[:port]` | the host's resolvers: SRV `_netd._tcp.name`, else A and AAAA | no |
//! | `token://host[:port]/TOKEN` | a manager, verified against the token's CA | not needed |
//! | `etcd://host[:2379],.../path` | etcd v3 by its HTTP gateway | yes |
//! | `consul://host[:8500],.../path` | Consul's key-value store | yes |
//! | `zk://host[:2181],.../path` | ZooKeeper | yes |
//!
//! The stores hold `<path>/netd/nodes/<address>`, bound to a lease, a session or an ephemeral node. An entry expires
//! unless it is renewed within its TTL (`?ttl=30s`, default 180 s).

mod announce;
mod consul;
mod dns;
mod etcd;
mod file;
pub mod fuzz;
mod hosts;
mod http;
#[cfg(test)]
mod tests;
mod token;
mod zk;

use std::{path::PathBuf, time::Duration};

use futures_util::future::BoxFuture;
use model::{ApiError, Code};
use netd_config::registry_url::{self, BadUrl, MAX_ADDRESSES, Scheme, Url};

pub(crate) use announce::Announcer;

/// Timeouts for one registry operation, and for each host within it.
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);
const HOST_TIMEOUT: Duration = Duration::from_secs(3);
/// Folder of the addresses, below the URL's path.
const FOLDER: &str = "netd/nodes";

#[derive(Debug, thiserror::Error)]
pub enum DiscoverError {
    #[error(transparent)]
    Url(#[from] BadUrl),
    /// None of the registry's hosts answers.
    #[error("{url} cannot be asked: {why}")]
    Unreachable {
        url: String,
        /// The error of each host.
        why: String,
    },
    /// The registry sent an unexpected response.
    #[error("{url} sent an unexpected answer: {why}")]
    UnexpectedAnswer { url: String, why: String },
    /// The registry lists no addresses.
    #[error("{url} knows no managers")]
    NoManagers { url: String },
    /// This scheme is read only.
    #[error("nothing can be announced in {url}: {why}")]
    ReadOnly { url: String, why: &'static str },
}

impl From<DiscoverError> for ApiError {
    fn from(e: DiscoverError) -> ApiError {
        let (code, hint) = match &e {
            DiscoverError::Url(bad_url) => (Code::Invalid, bad_url.hint),
            DiscoverError::Unreachable { .. } => (Code::Unavailable, "check that this host reaches the registry"),
            DiscoverError::UnexpectedAnswer { .. } => (Code::Unavailable, "the registry's own tools"),
            DiscoverError::NoManagers { .. } => {
                (Code::NotFound, "give the address of a manager in place of --discover")
            }
            DiscoverError::ReadOnly { .. } => (Code::Unsupported, "--announce etcd://, consul:// or zk://"),
        };
        ApiError::new(code, e.to_string(), hint)
    }
}

/// A place where managers can be found.
pub trait Registry: Send {
    /// The addresses there, `host:port` each, sorted.
    fn list(&mut self) -> BoxFuture<'_, Result<Vec<String>, DiscoverError>>;
    /// Adds or renews `addr` and returns its TTL. The caller renews after a third of that.
    fn announce<'a>(&'a mut self, addr: &'a str) -> BoxFuture<'a, Result<Duration, DiscoverError>>;
    /// Completes if the announcement is lost early, where the protocol can detect that.
    fn lost(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
    /// Removes the announcement.
    fn withdraw(&mut self) -> BoxFuture<'_, Result<(), DiscoverError>>;
}

/// Host settings that the registries need.
#[derive(Debug, Clone)]
pub struct DiscoverContext {
    /// Names the host's resolvers.
    pub resolv_conf: PathBuf,
}

/// Creates the registry client for a URL, without connecting.
pub fn open(url: &str, context: &DiscoverContext) -> Result<Box<dyn Registry>, DiscoverError> {
    let url: Url = url.parse()?;
    Ok(match url.scheme {
        Scheme::Nodes => Box::new(file::FileRegistry::from_url(url)),
        Scheme::File => Box::new(file::FileRegistry::from_file(url)),
        Scheme::Dns => Box::new(dns::Dns::new(url, context.resolv_conf.clone())),
        Scheme::Token => Box::new(token::TokenRegistry::new(url)?),
        Scheme::Etcd => Box::new(etcd::Etcd::new(url)),
        Scheme::Consul => Box::new(consul::Consul::new(url)),
        Scheme::Zk => Box::new(zk::Zk::new(url)),
    })
}

/// Lists the managers at a URL. An empty list is an error.
pub async fn find(url: &str, context: &DiscoverContext) -> Result<Vec<String>, DiscoverError> {
    list_managers(open(url, context)?, url).await
}

/// Asks `registry` within [`OPERATION_TIMEOUT`]. `url` names it in errors.
async fn list_managers(mut registry: Box<dyn Registry>, url: &str) -> Result<Vec<String>, DiscoverError> {
    let shown = redact_url(url);
    let found = tokio::time::timeout(OPERATION_TIMEOUT, registry.list())
        .await
        .unwrap_or_else(|_| {
            Err(DiscoverError::Unreachable {
                url: shown.clone(),
                why: format!("no answer within {} s", OPERATION_TIMEOUT.as_secs()),
            })
        })?;
    if found.is_empty() {
        Err(DiscoverError::NoManagers { url: shown })
    } else {
        Ok(found)
    }
}

/// Returns a valid URL or address for errors and logs: as it was typed, but without the secret of `token://`.
pub(crate) fn redact_url(text: &str) -> String {
    match text.parse::<Url>() {
        Ok(url) if url.scheme == Scheme::Token => url.to_string(),
        _ => text.to_owned(),
    }
}

/// Keeps only entries that parse as addresses, since anyone may write to a registry.
fn valid_addresses(entries: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut addresses: Vec<String> = entries
        .into_iter()
        .filter_map(|entry| registry_url::parse_address(&entry).ok())
        .take(MAX_ADDRESSES)
        .collect();
    addresses.sort();
    addresses.dedup();
    addresses
}
