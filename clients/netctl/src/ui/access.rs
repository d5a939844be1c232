//! Decides who may read the overview, and under which host names the page is served.
//!
//! A browser signs in with a *token*, and gets the *key* that it sends with each later request. The token is either
//! in a one-time link that `netctl ui` prints, or in a file. The key travels in a header, because a cookie would also
//! reach every other port of the same host.

use std::{fs::File, io::Read, net::IpAddr, os::unix::fs::PermissionsExt, path::Path};

use axum::http::uri::Authority;
use model::{ApiError, Code};
use netd_support::sync::watch;
use netd_util::shell::Word;
use ring::{
    digest::{SHA256, digest},
    rand::{self, SystemRandom},
};

/// Nothing slows down guessing, so a token must be long.
const MIN_TOKEN_LENGTH: usize = 24;
const MAX_TOKEN_LENGTH: usize = 512;
/// The mode bits that let all users read or write a file.
const OTHERS_READ_WRITE: u32 = 0o006;

/// The credentials and host names that the server accepts.
pub(crate) struct Access {
    /// The bearer credential for `GET /overview`.
    key: String,
    /// The token that can be exchanged for the key once. `None` with a token file, whose token is the key itself.
    one_time: Option<watch::Sender<String>>,
    /// The names that are accepted in `Host`, besides `localhost` and IP addresses.
    hosts: Vec<String>,
}

impl Access {
    /// Grants access by one-time tokens. The receiver always has the valid token, which changes at each use.
    pub(crate) fn one_time(hosts: Vec<String>) -> Result<(Access, watch::Receiver<String>), ApiError> {
        let (sender, tokens) = watch::channel(random_token()?);
        let access = Access {
            key: random_token()?,
            one_time: Some(sender),
            hosts,
        };
        Ok((access, tokens))
    }

    /// Grants access by the token in a file. Refuses a short token, and a file that all users can read or write.
    pub(crate) fn from_file(path: &Path, hosts: Vec<String>) -> Result<Access, ApiError> {
        let name = path.display();
        let refuse =
            |why: String, hint: &str| ApiError::new(Code::Invalid, format!("the token file {name} {why}"), hint);
        let create_hint = format!("create one with: (umask 077; head -c 24 /dev/urandom | base64 > {name})");

        let (text, mode) = read_token_file(path).map_err(|e| refuse(format!("cannot be read: {e}"), &create_hint))?;
        let key = text.trim().to_owned();
        if !(MIN_TOKEN_LENGTH..=MAX_TOKEN_LENGTH).contains(&key.len()) || !key.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(refuse(
                format!("must hold one word of {MIN_TOKEN_LENGTH} to {MAX_TOKEN_LENGTH} ASCII characters"),
                &create_hint,
            ));
        }
        if mode & OTHERS_READ_WRITE != 0 {
            return Err(refuse(
                "is open to all users".to_owned(),
                &format!("chmod 600 {}", Word(&name)),
            ));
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
            let accepted = secrets_equal(valid, token);
            if accepted {
                *valid = next;
            }
            accepted
        });
        Ok(accepted.then_some(&self.key))
    }

    pub(crate) fn is_key(&self, key: &str) -> bool {
        secrets_equal(&self.key, key)
    }

    /// Tells a user without a valid token where to get one.
    pub(crate) fn advice(&self) -> &'static str {
        match self.one_time {
            Some(_) => "Each link works once. Open the last link that `netctl ui` has printed, or enter its token.",
            None => "Enter the token from the token file on this node.",
        }
    }

    /// Whether the page is served under this `Host` header.
    ///
    /// This guards against DNS rebinding. That attack needs a name, so any IP address passes. Any port passes too,
    /// since SSH may forward it.
    pub(crate) fn serves(&self, header: &str) -> bool {
        header.parse::<Authority>().is_ok_and(|authority| {
            let host = authority.host();
            let mut names = self.hosts.iter().map(String::as_str).chain(["localhost"]);
            host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() || names.any(|name| name.eq_ignore_ascii_case(host))
        })
    }
}

/// Returns the start of a file, and its mode.
fn read_token_file(path: &Path) -> std::io::Result<(String, u32)> {
    let file = File::open(path)?;
    let mode = file.metadata()?.permissions().mode();

    // The limit leaves room for the longest token in UTF-16, with whitespace around it.
    let mut bytes = Vec::new();
    file.take(4 * MAX_TOKEN_LENGTH as u64).read_to_end(&mut bytes)?;
    let text = model::text::decode(&bytes).map_err(std::io::Error::other)?;
    Ok((text, mode))
}

/// Compares digests, so that the time taken reveals nothing about the secret.
fn secrets_equal(a: &str, b: &str) -> bool {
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

    #[test]
    fn a_token_reads_the_same_however_it_was_saved() {
        let path = std::env::temp_dir().join(format!("netd-ui-token-{}", std::process::id()));
        let token = "t".repeat(MAX_TOKEN_LENGTH);
        let windows = format!("\u{feff}{token}\r\n");
        for saved in [
            windows.as_bytes().to_vec(),
            Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes)),
        ] {
            std::fs::write(&path, saved).unwrap();
            assert_eq!(read_token_file(&path).unwrap().0.trim(), token);
        }
        std::fs::remove_file(path).unwrap();
    }
}
