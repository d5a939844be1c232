//! Counts the DNS server's queries and replies, for the status and the metrics.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use super::docker::rcode_of;

/// Counters since netd started.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Stats {
    /// Namespaces served now.
    pub namespaces: u64,
    /// Queries by UDP.
    pub udp: u64,
    /// Queries by TCP.
    pub tcp: u64,
    /// Replies by response code (`NOERROR`, ...); those that are 0 are left out.
    pub replies: BTreeMap<&'static str, u64>,
    /// Messages that were not queries.
    pub dropped: u64,
    /// Queries for foreign names: those outside the cluster, which are forwarded.
    pub foreign: u64,
    /// Foreign queries answered from the cache.
    pub cached: u64,
    /// Foreign queries that no resolver answered, or that exceeded a limit.
    pub failed: u64,
    /// Messages from resolvers' addresses that answered no query of ours.
    pub forged: u64,
}

/// Names of the response codes 0-15 (IANA, DNS RCODEs), as metrics print them.
const RCODE_NAMES: [&str; 16] = [
    "NOERROR",
    "FORMERR",
    "SERVFAIL",
    "NXDOMAIN",
    "NOTIMP",
    "REFUSED",
    "YXDOMAIN",
    "YXRRSET",
    "NXRRSET",
    "NOTAUTH",
    "NOTZONE",
    "DSOTYPENI",
    "12",
    "13",
    "14",
    "15",
];

/// The live counters, of which [`Stats`] is a snapshot.
#[derive(Debug, Default)]
pub(super) struct Counters {
    namespaces: AtomicU64,
    pub(super) udp: AtomicU64,
    pub(super) tcp: AtomicU64,
    replies: [AtomicU64; 16],
    pub(super) dropped: AtomicU64,
    pub(super) foreign: AtomicU64,
    pub(super) cached: AtomicU64,
    pub(super) failed: AtomicU64,
    pub(super) forged: AtomicU64,
}

impl Counters {
    pub(super) fn increment(counter: &AtomicU64) {
        counter.fetch_add(1, Relaxed);
    }

    pub(super) fn set_namespaces(&self, count: usize) {
        self.namespaces.store(count as u64, Relaxed);
    }

    /// Counts a reply by the code in its header.
    pub(super) fn count_reply(&self, message: &[u8]) {
        let code = rcode_of(message).unwrap_or(0);
        if let Some(counter) = self.replies.get(usize::from(code)) {
            Self::increment(counter);
        }
    }

    pub(super) fn read(&self) -> Stats {
        let replies = RCODE_NAMES
            .iter()
            .zip(&self.replies)
            .map(|(name, count)| (*name, count.load(Relaxed)))
            .filter(|(_, count)| *count > 0);
        Stats {
            namespaces: self.namespaces.load(Relaxed),
            udp: self.udp.load(Relaxed),
            tcp: self.tcp.load(Relaxed),
            replies: replies.collect(),
            dropped: self.dropped.load(Relaxed),
            foreign: self.foreign.load(Relaxed),
            cached: self.cached.load(Relaxed),
            failed: self.failed.load(Relaxed),
            forged: self.forged.load(Relaxed),
        }
    }
}
