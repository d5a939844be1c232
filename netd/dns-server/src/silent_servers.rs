//! Remembers which upstream servers do not respond, so that a dead one delays only the query that finds it dead.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::Mutex,
    time::{Duration, Instant},
};

use netd_util::IgnorePoison;

/// The least time between two background queries to a silent server.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// For how long after the start of a probe other queries reckon with the server's return.
const PROBE_GRACE: Duration = Duration::from_millis(250);

/// The silent servers as one namespace sees them, each with the time of its next probe.
#[derive(Default)]
pub(super) struct SilentServers(Mutex<BTreeMap<SocketAddr, Instant>>);

impl SilentServers {
    pub(super) fn contains(&self, server: SocketAddr) -> bool {
        self.0.lock().ignore_poison().contains_key(&server)
    }

    /// The first probe is due at once, since the server may only have lost one datagram.
    pub(super) fn insert(&self, server: SocketAddr) {
        self.0.lock().ignore_poison().entry(server).or_insert_with(Instant::now);
    }

    pub(super) fn remove(&self, server: SocketAddr) {
        self.0.lock().ignore_poison().remove(&server);
    }

    /// Returns how long a query that another server has refused may wait for `server`, or `None` if that is not silent.
    ///
    /// This is zero, except around a probe: a server that is back may be the only one that knows the name.
    pub(super) fn remaining_grace(&self, server: SocketAddr) -> Option<Duration> {
        let due_at = *self.0.lock().ignore_poison().get(&server)?;
        Some(match due_at.checked_duration_since(Instant::now()) {
            Some(until_next_probe) => until_next_probe.saturating_sub(PROBE_INTERVAL.saturating_sub(PROBE_GRACE)),
            None => PROBE_GRACE,
        })
    }

    /// Returns whether the caller should probe `server` now, and if so postpones the next probe.
    pub(super) fn begin_probe(&self, server: SocketAddr) -> bool {
        let now = Instant::now();
        match self.0.lock().ignore_poison().get_mut(&server) {
            Some(due_at) if *due_at <= now => {
                *due_at = now + PROBE_INTERVAL;
                true
            }
            _ => false,
        }
    }
}
