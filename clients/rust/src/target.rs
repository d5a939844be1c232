//! Address of a netd: a Unix socket on this host, or one on another host through `ssh`.

use std::{fmt, path::PathBuf, str::FromStr};

use super::DEFAULT_SOCKET;
use model::BadValue;

/// Address of a netd: the path of its Unix socket, `unix://PATH`, or `ssh://[user@]host[:port][/path]`.
///
/// For `ssh://` the client runs `ssh HOST netctl dial-stdio`, so the user's ssh program, keys and settings apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// The path of a socket on this host.
    Unix(PathBuf),
    /// A socket on another host.
    Ssh(Ssh),
}

/// The parts of an `ssh://` address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ssh {
    /// Default: ssh's choice.
    pub user: Option<String>,
    /// A name, an address, or an alias of ssh's configuration.
    pub host: String,
    /// Default: ssh's choice.
    pub port: Option<u16>,
    /// Path of the socket on that host. Default: that of netctl there.
    pub path: Option<String>,
}

impl Default for Target {
    fn default() -> Self {
        Target::Unix(DEFAULT_SOCKET.into())
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ssh { user, host, port, path } = match self {
            Target::Unix(path) => return write!(f, "{}", path.display()),
            Target::Ssh(ssh) => ssh,
        };

        f.write_str("ssh://")?;
        if let Some(user) = user {
            write!(f, "{user}@")?;
        }
        if host.contains(':') {
            write!(f, "[{host}]")?;
        } else {
            f.write_str(host)?;
        }
        if let Some(port) = port {
            write!(f, ":{port}")?;
        }
        f.write_str(path.as_deref().unwrap_or_default())
    }
}

impl FromStr for Target {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        let invalid = |why| BadValue::new("socket", s, why, "/run/netd/netd.sock or ssh://root@198.51.100.1");
        if let Some(address) = s.strip_prefix("ssh://") {
            return Ssh::parse(address).map(Target::Ssh).map_err(invalid);
        }

        let path = s.strip_prefix("unix://").unwrap_or(s);
        if path.contains("://") || path.is_empty() {
            return Err(invalid("is neither a path nor ssh://HOST"));
        }
        Ok(Target::Unix(path.into()))
    }
}

impl Ssh {
    /// Parses the part of an address after `ssh://`.
    fn parse(rest: &str) -> Result<Ssh, &'static str> {
        let (authority, path) = match rest.find('/') {
            Some(at) => rest.split_at(at),
            None => (rest, ""),
        };
        let (user, host_and_port) = match authority.rsplit_once('@') {
            Some((user, host_and_port)) => (Some(user), host_and_port),
            None => (None, authority),
        };
        let (host, port) = split_host_and_port(host_and_port)?;

        // These become arguments of ssh, and the path becomes an argument of a remote shell. So only harmless
        // characters pass.
        if !is_safe_argument(host, "-._:") || user.is_some_and(|user| !is_safe_user(user)) {
            return Err("has no host or user of letters, digits and -._");
        }
        let path = match path {
            "" | "/" => None,
            _ if is_safe_argument(path, "-._/") => Some(path.to_owned()),
            _ => return Err("has a path with other characters than letters, digits and -._/"),
        };
        let port = match port.map(str::parse::<u16>) {
            None => None,
            Some(Ok(port @ 1..)) => Some(port),
            Some(_) => return Err("has no port between 1 and 65535"),
        };

        Ok(Ssh {
            user: user.map(str::to_owned),
            host: host.to_owned(),
            port,
            path,
        })
    }
}

/// Splits `host[:port]`, and strips the brackets from an IPv6 address.
fn split_host_and_port(text: &str) -> Result<(&str, Option<&str>), &'static str> {
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((ip, "")) => Ok((ip, None)),
        Some((ip, rest)) => {
            let port = rest.strip_prefix(':').ok_or("has text after its closing bracket")?;
            Ok((ip, Some(port)))
        }
        None => match text.split_once(':') {
            Some((host, port)) => Ok((host, Some(port))),
            None => Ok((text, None)),
        },
    }
}

/// Whether `word` cannot be taken for an option, and has only letters, digits and `punctuation`.
pub(crate) fn is_safe_argument(word: &str, punctuation: &str) -> bool {
    !word.is_empty()
        && !word.starts_with('-')
        && word
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

/// Also admits the accounts of a directory service: `me@corp.example`, `CORP\me` and `CORP+me`.
fn is_safe_user(user: &str) -> bool {
    // ssh may paste the name into a ProxyCommand, where a final backslash would escape the next character.
    is_safe_argument(user, "-._@+\\") && !user.ends_with('\\')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_read_or_refused() {
        for (text, want) in [
            ("/run/netd/netd.sock", "unix /run/netd/netd.sock"),
            ("unix:///x.sock", "unix /x.sock"),
            ("relative.sock", "unix relative.sock"),
            ("ssh://h", "-T -- h netctl dial-stdio"),
            (
                "ssh://root@h.example.net:2222",
                "-T -l root -p 2222 -- h.example.net netctl dial-stdio",
            ),
            ("ssh://h/run/x.sock", "-T -- h netctl --socket /run/x.sock dial-stdio"),
            ("ssh://h/", "-T -- h netctl dial-stdio"),
            ("ssh://[2001:db8::1]:22", "-T -p 22 -- 2001:db8::1 netctl dial-stdio"),
            ("ssh://me@corp.example@h", "-T -l me@corp.example -- h netctl"),
            (r"ssh://CORP\me@h", r"-T -l CORP\me -- h netctl"),
            (r"ssh://me\@h", "no host or user"),
            ("ssh://", "no host"),
            ("ssh://-oProxyCommand=x", "no host"),
            ("ssh://-l@h", "no host or user"),
            ("ssh://h:0", "no port"),
            ("ssh://h:x", "no port"),
            ("ssh://h/a;reboot", "path with other"),
            ("ssh://h/$(x)", "path with other"),
            ("tcp://h:1", "neither a path nor"),
            ("", "neither a path nor"),
        ] {
            let got = match text.parse::<Target>() {
                Ok(Target::Unix(p)) => format!("unix {}", p.display()),
                Ok(t @ Target::Ssh(_)) => {
                    assert_eq!(t.to_string().parse(), Ok(t.clone()), "{text}");
                    let Target::Ssh(ssh) = t else { continue };
                    let command = ssh.dial_command(&[]);
                    let args = command.as_std().get_args().map(|a| a.to_string_lossy().into_owned());
                    args.collect::<Vec<_>>().join(" ")
                }
                Err(e) => e.why.to_owned(),
            };
            assert!(got.contains(want), "{text}: {got}");
        }
    }
}
