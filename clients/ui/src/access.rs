//! Tokens, and the host names under which the page is served.
//!
//! The page sends its key in a header. A cookie would also reach every other port of the same host.

use std::{fs::File, io::Read, net::IpAddr, os::unix::fs::PermissionsExt, path::Path};

use axum::http::uri::Authority;
use model::{ApiError, Code};
use netd_sync::watch;
use ring::{
    digest::{SHA256, digest},
    rand::{self, SystemRandom},
};

/// Nothing slows down guessing, so a token must be long.
const MIN_TOKEN: usize = 24;
const MAX_TOKEN: usize = 512;

pub struct Access {
    /// Opens the overview.
    key: String,
    /// Can be exchanged for the key once. `None` with a token file, whose token is the key.
    one_time: Option<watch::Sender<String>>,
    hosts: Vec<String>,
}

impl Access {
    /// The receiver has the valid one-time token, which changes at each use.
    pub fn one_time(hosts: Vec<String>) -> Result<(Access, watch::Receiver<String>), ApiError> {
        let (sender, tokens) = watch::channel(random_token()?);
        let access = Access {
            key: random_token()?,
            one_time: Some(sender),
            hosts,
        };
        Ok((access, tokens))
    }

    /// Refuses a short token, and a file that all users can read or write.
    pub fn from_file(path: &Path, hosts: Vec<String>) -> Result<Access, ApiError> {
        let name = path.display();
        let refuse =
            |why: String, hint: &str| ApiError::new(Code::Invalid, format!("the token file {name} {why}"), hint);
        let create = format!("create one with: (umask 077; head -c 24 /dev/urandom | base64 > {name})");
        let (text, mode) = read(path).map_err(|e| refuse(format!("cannot be read: {e}"), &create))?;
        let key = text.trim().to_owned();
        if !(MIN_TOKEN..=MAX_TOKEN).contains(&key.len()) || !key.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(refuse(
                format!("must hold one word of {MIN_TOKEN} to {MAX_TOKEN} ASCII characters"),
                &create,
            ));
        }
        if mode & 0o006 != 0 {
            return Err(refuse("is open to all users".to_owned(), &format!("chmod 600 {name}")));
        }
        Ok(Access {
            key,
            one_time: None,
            hosts,
        })
    }

    /// Exchanges a token for the key. Returns `None` for a wrong or used one.
    pub(crate) fn sign_in(&self, token: &str) -> Result<Option<&str>, ApiError> {
        let Some(one_time) = &self.one_time else {
            return Ok(self.is_key(token).then_some(&self.key));
        };
        let next = random_token()?;
        let accepted = one_time.send_if_modified(|valid| {
            let accepted = same(valid, token);
            if accepted {
                *valid = next;
            }
            accepted
        });
        Ok(accepted.then_some(&self.key))
    }

    pub(crate) fn is_key(&self, key: &str) -> bool {
        same(&self.key, key)
    }

    /// Tells a user without a valid token where to get one.
    pub(crate) fn advice(&self) -> &'static str {
        match self.one_time {
            Some(_) => "Each link works once. Open the last link that netctl ui has printed, or enter its token.",
            None => "Enter the token from the token file on this node.",
        }
    }

    /// Checks a `Host` header against DNS rebinding, which needs a name. Any port passes, since SSH may forward it.
    pub(crate) fn serves(&self, header: &str) -> bool {
        header.parse::<Authority>().is_ok_and(|authority| {
            let host = authority.host();
            let mut names = self.hosts.iter().map(String::as_str).chain(["localhost"]);
            host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() || names.any(|name| name.eq_ignore_ascii_case(host))
        })
    }
}

/// The start of a file, and its mode.
fn read(path: &Path) -> std::io::Result<(String, u32)> {
    let (file, mut text) = (File::open(path)?, String::new());
    let mode = file.metadata()?.permissions().mode();
    file.take(2 * MAX_TOKEN as u64).read_to_string(&mut text)?;
    Ok((text, mode))
}

/// Compares digests, so that the time taken reveals nothing about the secret.
fn same(a: &str, b: &str) -> bool {
    digest(&SHA256, a.as_bytes()).as_ref() == digest(&SHA256, b.as_bytes()).as_ref()
}

fn random_token() -> Result<String, ApiError> {
    let bytes = rand::generate::<[u8; 16]>(&SystemRandom::new());
    let bytes = bytes.map_err(|_| ApiError::new(Code::Internal, "the kernel gives no random bytes for a token", ""))?;
    Ok(format!("{:032x}", u128::from_be_bytes(bytes.expose())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_listed_names_are_served() {
        let (access, _) = Access::one_time(vec!["ops.example".to_owned()]).unwrap();
        for host in ["127.0.0.1:7780", "[::1]:80", "localhost", "OPS.example:443"] {
            assert!(access.serves(host), "{host}");
        }
        for host in [
            "",
            "other.example",
            "127.0.0.1.example",
            "localhost.example",
            "a.ops.example",
        ] {
            assert!(!access.serves(host), "{host}");
        }
    }
}
