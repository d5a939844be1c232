//! Parses the host's resolv.conf(5), and writes the text of a task's.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6},
    time::Duration,
};

use crate::address::DNS_PORT;

/// Most resolvers that are used (`MAXNS` of resolv.h).
const MAX_NAMESERVERS: usize = 3;
// The defaults and limits of resolv.h: `RES_TIMEOUT`, `RES_MAXRETRANS`, `RES_DFLRETRY` and `RES_MAXRETRY`.
const DEFAULT_TIMEOUT_S: u32 = 5;
const MAX_TIMEOUT_S: u32 = 30;
const DEFAULT_ATTEMPTS: u32 = 2;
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
    /// Parses the file's text, and ignores unknown lines.
    ///
    /// Without a `nameserver` line, uses the local machine. The last `domain` or `search` line wins; `options`
    /// accumulate.
    pub(super) fn parse(text: &str) -> Self {
        let mut nameservers = Vec::new();
        let mut search = Vec::new();
        let mut options = Vec::new();
        for line in text.lines() {
            let mut words = line
                .split_ascii_whitespace()
                .take_while(|word| !word.starts_with(['#', ';']));
            match words.next() {
                Some("nameserver") => nameservers.extend(words.next()),
                Some("domain") => search = words.take(1).map(str::to_owned).collect(),
                Some("search") => search = words.map(str::to_owned).collect(),
                Some("options") => options.extend(words.map(str::to_owned)),
                _ => {}
            }
        }

        let servers = if nameservers.is_empty() {
            vec![(Ipv4Addr::LOCALHOST, DNS_PORT).into()]
        } else {
            nameservers
                .into_iter()
                .filter_map(parse_nameserver)
                .take(MAX_NAMESERVERS)
                .collect()
        };
        ResolvConf {
            servers,
            search,
            options,
        }
    }

    pub(crate) fn has_option(&self, option: &str) -> bool {
        self.options.iter().any(|entry| entry == option)
    }

    /// Returns the last valid value of an option such as `timeout:3`.
    fn numeric_option(&self, option: &str) -> Option<u32> {
        self.options
            .iter()
            .rev()
            .find_map(|entry| entry.strip_prefix(option)?.strip_prefix(':')?.parse().ok())
    }

    /// Timeout for one server.
    pub(crate) fn timeout(&self) -> Duration {
        let seconds = self.numeric_option("timeout").unwrap_or(DEFAULT_TIMEOUT_S);
        Duration::from_secs(seconds.clamp(1, MAX_TIMEOUT_S).into())
    }

    /// Expands a name with the search domains, in lookup order.
    pub fn candidates(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }

        let mut candidates: Vec<String> = self.search.iter().map(|domain| format!("{name}.{domain}")).collect();
        let ndots = self.numeric_option("ndots").unwrap_or(1) as usize;
        if name.matches('.').count() >= ndots {
            candidates.insert(0, name.to_owned());
        } else {
            candidates.push(name.to_owned());
        }
        candidates
    }

    /// Number of rounds over the servers.
    pub(crate) fn attempts(&self) -> u32 {
        self.numeric_option("attempts")
            .unwrap_or(DEFAULT_ATTEMPTS)
            .clamp(1, MAX_ATTEMPTS)
    }

    /// The resolv.conf for tasks that query `address`. Sets `ndots:0`, so that short names resolve as services first,
    /// unless the host sets `ndots`.
    pub(crate) fn text_for_tasks(&self, address: Ipv4Addr) -> String {
        let mut out = format!("nameserver {address}\n");
        if !self.search.is_empty() {
            out += &format!("search {}\n", self.search.join(" "));
        }
        let default_ndots = self.numeric_option("ndots").is_none().then_some("ndots:0");
        let options: Vec<&str> = default_ndots
            .into_iter()
            .chain(self.options.iter().map(String::as_str))
            .collect();
        out + &format!("options {}\n", options.join(" "))
    }
}

/// Parses a server's address. An IPv6 address may name its interface, as in `fe80::1%eth0`.
fn parse_nameserver(text: &str) -> Option<SocketAddr> {
    let Some((ip, scope)) = text.split_once('%') else {
        return text.parse::<IpAddr>().ok().map(|ip| (ip, DNS_PORT).into());
    };
    let scope = scope
        .parse()
        .ok()
        .or_else(|| nix::net::if_::if_nametoindex(scope).ok())?;
    Some(SocketAddrV6::new(ip.parse().ok()?, DNS_PORT, 0, scope).into())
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
        assert!(ResolvConf::parse("options use-vc rotate").has_option("rotate"));
        assert!(!ResolvConf::parse("#options rotate").has_option("rotate"));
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
            let seen = ResolvConf::parse(text).text_for_tasks(Ipv4Addr::new(127, 0, 0, 11));
            assert_eq!(seen, format!("nameserver 127.0.0.11\n{expected}"), "{text:?}");
        }
    }
}
