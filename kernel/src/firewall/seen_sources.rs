//! Reads the addresses from a network's subnet that the host's rules have seen as sources of outside packets.
//!
//! With nf_tables they are the elements of two dynamic sets, and with iptables those of two lists of `xt_recent`.
//! Both have a fixed size, so a flood of forged sources costs no more memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
    time::Instant,
};

use mesh::{
    Family,
    rules::{
        iptables::recent_list,
        nft::{DYNAMIC_SET_SIZE, DYNAMIC_SET_TIMEOUT, seen_set},
    },
};

use super::{
    FirewallError, FirewallKind, OwnTable,
    nft::{batch, read},
};
use crate::netlink::Socket;

/// A reader for the calling thread's namespace.
#[derive(Default)]
pub struct SeenSources {
    socket: Option<Socket>,
    /// When each address was last taken from `xt_recent`, whose entries never expire.
    taken: BTreeMap<IpAddr, Instant>,
}

impl SeenSources {
    /// Returns the sources of the last five minutes.
    pub fn read(&mut self, kind: FirewallKind) -> Result<BTreeSet<IpAddr>, FirewallError> {
        match kind {
            FirewallKind::Nftables => self.read_sets(),
            FirewallKind::Iptables => self.take_recent_lists().map_err(FirewallError::ReadTable),
        }
    }

    fn read_sets(&mut self) -> Result<BTreeSet<IpAddr>, FirewallError> {
        let socket = match &mut self.socket {
            Some(socket) => socket,
            None => self.socket.insert(batch::open()?),
        };

        let mut sources = BTreeSet::new();
        for family in [Family::V4, Family::V6] {
            let (name, set) = seen_set(family);
            for (key, _) in read::read_elements(socket, OwnTable::Main, &name, set.flags())?.keys() {
                sources.extend(match family {
                    Family::V4 => key.first_chunk::<4>().copied().map(IpAddr::from),
                    Family::V6 => key.first_chunk::<16>().copied().map(IpAddr::from),
                });
            }
        }
        Ok(sources)
    }

    fn take_recent_lists(&mut self) -> io::Result<BTreeSet<IpAddr>> {
        self.taken.retain(|_, at| at.elapsed() < DYNAMIC_SET_TIMEOUT);

        for family in [Family::V4, Family::V6] {
            let path = format!("/proc/thread-self/net/xt_recent/{}", recent_list(family));
            let list = match fs::read_to_string(&path) {
                // The list exists only while a rule names it.
                Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
                other => other?,
            };

            for source in list.lines().filter_map(parse_recent_entry) {
                // Removing the entry lets the next read tell whether the source has sent again.
                fs::write(&path, format!("-{source}\n"))?;
                if self.taken.len() < DYNAMIC_SET_SIZE as usize || self.taken.contains_key(&source) {
                    self.taken.insert(source, Instant::now());
                }
            }
        }
        Ok(self.taken.keys().copied().collect())
    }
}

/// Parses a line such as `src=10.64.3.7 ttl: 63 last_seen: 4295 ...`.
fn parse_recent_entry(line: &str) -> Option<IpAddr> {
    line.strip_prefix("src=")?.split(' ').next()?.parse().ok()
}
