//! Discovers managers from a static list: in the URL itself (`nodes://`) or in a file (`file://`).

use std::{path::PathBuf, time::Duration};

use futures_util::future::BoxFuture;
use model::text::unquoted;
use netd_config::registry_url::{self, MAX_ADDRESSES, Url, expand_list};
use tokio::io::AsyncReadExt;

use super::{DiscoverError, Registry, valid_addresses};

/// The rest of a longer file is ignored.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Addresses from the URL itself, or from a file that each lookup reads again.
pub(super) struct FileRegistry {
    url: Url,
    file: Option<PathBuf>,
}

impl FileRegistry {
    pub(super) fn from_url(url: Url) -> FileRegistry {
        FileRegistry { url, file: None }
    }

    pub(super) fn from_file(url: Url) -> FileRegistry {
        FileRegistry {
            file: Some(PathBuf::from(&url.path)),
            url,
        }
    }
}

/// Parses addresses and ranges, separated by newlines, commas or semicolons. `#` starts a comment.
pub(super) fn parse_lines(text: &str) -> Result<Vec<String>, DiscoverError> {
    let mut addresses = Vec::new();
    for line in text.lines() {
        let line = line.split('#').next().unwrap_or_default();
        for entry in line.split([',', ';']) {
            addresses.extend(expand_list(unquoted(entry))?);
        }
        if addresses.len() > MAX_ADDRESSES {
            return Err(registry_url::bad_url(line, "is one of more than 4096 addresses", "a shorter file").into());
        }
    }
    Ok(addresses)
}

impl Registry for FileRegistry {
    fn list(&mut self) -> BoxFuture<'_, Result<Vec<String>, DiscoverError>> {
        Box::pin(async move {
            let Some(path) = &self.file else {
                return Ok(valid_addresses(self.url.hosts.clone()));
            };

            let unreadable = |why: String| DiscoverError::Unreachable {
                url: self.url.to_string(),
                why,
            };
            let mut bytes = Vec::new();
            let read = async {
                let file = tokio::fs::File::open(path).await?;
                file.take(MAX_FILE_BYTES).read_to_end(&mut bytes).await
            };
            read.await.map_err(|e| unreadable(e.to_string()))?;
            let text = model::text::decode(&bytes).map_err(|e| unreadable(e.to_string()))?;
            Ok(valid_addresses(parse_lines(&text)?))
        })
    }

    fn announce<'a>(&'a mut self, _addr: &'a str) -> BoxFuture<'a, Result<Duration, DiscoverError>> {
        Box::pin(async move {
            Err(DiscoverError::ReadOnly {
                url: self.url.to_string(),
                why: "netd only reads this file",
            })
        })
    }

    fn withdraw(&mut self) -> BoxFuture<'_, Result<(), DiscoverError>> {
        Box::pin(async { Ok(()) })
    }
}
