//! Parses and watches the host's resolv.conf(5), and derives the one for tasks.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6},
    os::unix::fs::MetadataExt,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

/// Most resolvers that are used (`MAXNS` of resolv.h).
const MAX: usize = 3;
/// Interval between checks for changes.
const LOOK: Duration = Duration::from_secs(1);

/// The resolver's own limits and defaults (`RES_TIMEOUT`, `RES_MAXRETRANS`, `RES_DFLRETRY`, `RES_MAXRETRY` of resolv.h).
const TIMEOUT_S: u32 = 5;
const MAX_TIMEOUT_S: u32 = 30;
const ATTEMPTS: u32 = 2;
const MAX_ATTEMPTS: u32 = 5;

/// A parsed resolv.conf(5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvConf {
    /// In file order. Empty only if no listed address is usable on this host.
    pub servers: Vec<SocketAddr>,
    /// Search domains for short names.
    pub(crate) search: Vec<String>,
    options: Vec<String>,
}

impl ResolvConf {
    /// Without a `nameserver` line, uses the local machine. The last `domain` or `search` line wins; `options`
    /// accumulate.
    fn parse(text: &str) -> Self {
        let (mut named, mut search, mut options) = (Vec::new(), Vec::new(), Vec::new());
        for line in text.lines() {
            let mut words = line.split_ascii_whitespace().take_while(|w| !w.starts_with(['#', ';']));
            match words.next() {
                Some("nameserver") => named.extend(words.next()),
                Some("domain") => search = words.take(1).map(str::to_owned).collect(),
                Some("search") => search = words.map(str::to_owned).collect(),
                Some("options") => options.extend(words.map(str::to_owned)),
                _ => {}
            }
        }
        let servers = match named.is_empty() {
            true => vec![(Ipv4Addr::LOCALHOST, 53).into()],
            false => named.into_iter().filter_map(address).take(MAX).collect(),
        };
        ResolvConf {
            servers,
            search,
            options,
        }
    }

    pub(crate) fn has(&self, option: &str) -> bool {
        self.options.iter().any(|o| o == option)
    }

    fn number(&self, option: &str) -> Option<u32> {
        let value = |o: &String| o.strip_prefix(option)?.strip_prefix(':')?.parse().ok();
        self.options.iter().rev().find_map(value)
    }

    /// Timeout for one server.
    pub(crate) fn timeout(&self) -> Duration {
        let s = self.number("timeout").unwrap_or(TIMEOUT_S);
        Duration::from_secs(s.clamp(1, MAX_TIMEOUT_S).into())
    }

    /// Expands a name with the search domains, in lookup order.
    pub fn candidates(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }
        let mut out: Vec<String> = self.search.iter().map(|domain| format!("{name}.{domain}")).collect();
        let is_long = name.matches('.').count() >= self.number("ndots").unwrap_or(1) as usize;
        out.insert(if is_long { 0 } else { out.len() }, name.to_owned());
        out
    }

    /// Number of rounds over the servers.
    pub(crate) fn attempts(&self) -> u32 {
        self.number("attempts").unwrap_or(ATTEMPTS).clamp(1, MAX_ATTEMPTS)
    }

    /// The resolv.conf for tasks that query `address`. Sets `ndots:0`, so that short names resolve as services first,
    /// unless the host sets `ndots`.
    pub(crate) fn for_tasks(&self, address: Ipv4Addr) -> String {
        let mut out = format!("nameserver {address}\n");
        if !self.search.is_empty() {
            out += &format!("search {}\n", self.search.join(" "));
        }
        let own = self.number("ndots").is_none().then_some("ndots:0");
        let options: Vec<&str> = own.into_iter().chain(self.options.iter().map(String::as_str)).collect();
        out + &format!("options {}\n", options.join(" "))
    }
}

/// File metadata that reveals a change.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Stamp {
    dev: u64,
    inode: u64,
    size: u64,
    mtime: (i64, i64),
}

#[derive(Debug)]
struct State {
    looked: Option<Instant>,
    stamp: Option<Stamp>,
    conf: Arc<ResolvConf>,
}

/// The host's resolv.conf(5), reloaded when it changes.
#[derive(Debug)]
pub(super) struct Resolvers {
    path: PathBuf,
    state: Mutex<State>,
}

impl Resolvers {
    pub(super) fn new(path: PathBuf) -> Self {
        Resolvers {
            path,
            state: Mutex::new(State {
                looked: None,
                stamp: None,
                conf: Arc::new(ResolvConf::parse("")),
            }),
        }
    }

    /// Returns the current configuration, or the last one if the file is unreadable.
    pub(super) fn get(&self, now: Instant) -> Arc<ResolvConf> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.looked.is_some_and(|at| now.saturating_duration_since(at) < LOOK) {
            return state.conf.clone();
        }
        let first = state.looked.is_none();
        state.looked = Some(now);
        let stamp = fs::metadata(&self.path).ok().map(|m| Stamp {
            dev: m.dev(),
            inode: m.ino(),
            size: m.len(),
            mtime: (m.mtime(), m.mtime_nsec()),
        });
        if !first && stamp == state.stamp {
            return state.conf.clone();
        }
        match fs::read(&self.path) {
            Ok(text) => state.conf = Arc::new(ResolvConf::parse(&String::from_utf8_lossy(&text))),
            Err(e) if first => {
                tracing::warn!(path = %self.path.display(), error = %e, "cannot read the host's resolvers; asking 127.0.0.1");
            }
            Err(e) => {
                tracing::warn!(path = %self.path.display(), error = %e, "cannot read the host's resolvers; keeping the old ones")
            }
        }
        state.stamp = stamp;
        state.conf.clone()
    }
}

/// An address, IPv6 also with its interface: `fe80::1%eth0`.
fn address(text: &str) -> Option<SocketAddr> {
    let Some((ip, scope)) = text.split_once('%') else {
        return text.parse::<IpAddr>().ok().map(|ip| (ip, 53).into());
    };
    let scope = scope
        .parse()
        .ok()
        .or_else(|| nix::net::if_::if_nametoindex(scope).ok())?;
    Some(SocketAddrV6::new(ip.parse().ok()?, 53, 0, scope).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_name_is_looked_for_in_the_search_domains_first() {
        for (text, name, want) in [
            ("", "managers", "managers"),
            (
                "search a.example b.example",
                "managers",
                "managers.a.example managers.b.example managers",
            ),
            ("search a.example", "managers.", "managers."),
            ("search a.example", "m.net", "m.net m.net.a.example"),
            ("search a.example\noptions ndots:2", "m.net", "m.net.a.example m.net"),
        ] {
            assert_eq!(ResolvConf::parse(text).candidates(name).join(" "), want, "{text}");
        }
    }

    #[test]
    fn resolv_conf() {
        let table: &[(&str, &[&str])] = &[
            ("", &["127.0.0.1:53"]),
            ("# nothing\nsearch example.com\n", &["127.0.0.1:53"]),
            (
                "nameserver 192.0.2.1\n nameserver\t2001:db8::1 # two\n;nameserver 192.0.2.9\n",
                &["192.0.2.1:53", "[2001:db8::1]:53"],
            ),
            // Docker's resolver, if netd runs in a container. netd uses this address only in task namespaces.
            ("nameserver 127.0.0.11\noptions ndots:0\n", &["127.0.0.11:53"]),
            (
                "nameserver fe80::1%7\nnameserver fe80::1%no-such-link\nnameserver x\nnameserver\n",
                &["[fe80::1%7]:53"],
            ),
            (
                "nameserver 192.0.2.1\nnameserver 192.0.2.2\nnameserver 192.0.2.3\nnameserver 192.0.2.4\n",
                &["192.0.2.1:53", "192.0.2.2:53", "192.0.2.3:53"],
            ),
        ];
        for (text, expected) in table {
            assert_eq!(
                ResolvConf::parse(text)
                    .servers
                    .iter()
                    .map(ToString::to_string)
                    .collect::<Vec<_>>(),
                *expected,
                "{text:?}"
            );
        }
    }

    #[test]
    fn how_often_and_how_long() {
        let table = [
            ("", 5, 2),
            ("options timeout:1 attempts:3 rotate\n", 1, 3),
            ("options timeout:1\noptions timeout:2\n", 2, 2),
            ("options timeout:0 attempts:0", 1, 1),
            ("options timeout:600 attempts:600", 30, 5),
            ("options timeout attempts:x #timeout:9", 5, 2),
        ];
        for (text, timeout, attempts) in table {
            let conf = ResolvConf::parse(text);
            assert_eq!(
                (conf.timeout().as_secs(), conf.attempts()),
                (timeout, attempts),
                "{text:?}"
            );
        }
        assert!(ResolvConf::parse("options use-vc rotate").has("rotate"));
        assert!(!ResolvConf::parse("#options rotate").has("rotate"));
    }

    #[test]
    fn tasks_see_the_hosts_search_and_options() {
        let table = [
            ("nameserver 192.0.2.1\n", "options ndots:0\n"),
            (
                "search corp.example example.net\nnameserver 192.0.2.1\noptions timeout:1 rotate\n",
                "search corp.example example.net\noptions ndots:0 timeout:1 rotate\n",
            ),
            (
                "search a.example\ndomain b.example\n",
                "search b.example\noptions ndots:0\n",
            ),
            (
                "search .\noptions edns0\noptions ndots:2",
                "search .\noptions edns0 ndots:2\n",
            ),
        ];
        for (text, expected) in table {
            let seen = ResolvConf::parse(text).for_tasks(Ipv4Addr::new(127, 0, 0, 11));
            assert_eq!(seen, format!("nameserver 127.0.0.11\n{expected}"), "{text:?}");
        }
    }

    #[test]
    fn the_file_is_read_again_when_it_changed() {
        let path = std::env::temp_dir().join(format!("netd-resolv-{}", std::process::id()));
        let t0 = Instant::now();
        let r = Resolvers::new(path.clone());
        let mut now = t0;
        let mut ask = || {
            now += LOOK;
            r.get(now)
                .servers
                .iter()
                .map(|s| s.ip().to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(ask(), ["127.0.0.1"], "no file");
        fs::write(&path, "nameserver 192.0.2.1").unwrap();
        assert_eq!(ask(), ["192.0.2.1"]);
        fs::write(&path, "nameserver 192.0.2.22").unwrap();
        assert_eq!(ask(), ["192.0.2.22"]);
        fs::remove_file(&path).unwrap();
        assert_eq!(ask(), ["192.0.2.22"], "kept");
    }
}
