//! Finds the ports on which this node's tasks listen, by asking the kernel in each task's namespace.
//!
//! The ports decide when an endpoint is ready for traffic. This module reads them, and `listener_watch`
//! decides when to read them again.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Mutex,
};

use kernel::{
    bpf::socket_events::{NetnsCookie, SocketEvents},
    netns::{self, Netns},
    sockdiag::{self, ListeningPorts},
};
use model::EndpointId;
use netd_util::IgnorePoison;

use super::Endpoints;
use crate::dns_address::ADDRESS;

/// Stores each namespace's listening ports in its endpoints. Those of an unreadable namespace keep their last ports.
pub async fn refresh(endpoints: &Mutex<Endpoints>) {
    let mut by_path: BTreeMap<PathBuf, Vec<EndpointId>> = BTreeMap::new();
    for (id, endpoint) in endpoints
        .lock()
        .ignore_poison()
        .all()
        .iter()
        .filter(|(_, endpoint)| !endpoint.ended)
    {
        by_path.entry(endpoint.netns.clone()).or_default().push(id.clone());
    }

    let scan = netd_sync::spawn_blocking(move || {
        by_path
            .into_iter()
            .filter_map(|(path, ids)| {
                let (ports, _cookie) = read_namespace(&path, None)?;
                Some((ids, ports))
            })
            .collect::<Vec<_>>()
    });
    let Ok(found) = scan.await else { return };

    let mut table = endpoints.lock().ignore_poison();
    for (ids, ports) in found {
        for id in ids {
            table.set_listening(&id, &ports);
        }
    }
}

/// Reads the listening ports of the namespace at `path`. Returns `None` if it is unreadable. Blocking.
///
/// If `events` could be armed to report the namespace's next change, also returns the cookie that identifies
/// the namespace in those reports.
pub(crate) fn read_namespace(
    path: &Path,
    events: Option<&SocketEvents>,
) -> Option<(ListeningPorts, Option<NetnsCookie>)> {
    let read = || {
        // Arm first, so that a change during the read is not missed.
        let cookie = events.and_then(|events| events.arm().ok());
        Some((sockdiag::listening_ports(ADDRESS).ok()?, cookie))
    };
    netns::visit(&Netns::open(path).ok()?, read).ok()?
}

impl Endpoints {
    /// Stores an endpoint's ports, and returns whether they have changed.
    pub(crate) fn set_listening(&mut self, id: &EndpointId, ports: &ListeningPorts) -> bool {
        let mut changed = false;
        self.update_volatile(id, |endpoint| {
            changed = endpoint.listening != ports.reachable
                || endpoint.loopback != ports.loopback
                || endpoint.ipv4_only != ports.ipv4_only;
            endpoint.ipv4_only = ports.ipv4_only;
            endpoint.listening = ports.reachable.clone();
            endpoint.loopback = ports.loopback.clone();
        });
        changed
    }
}
