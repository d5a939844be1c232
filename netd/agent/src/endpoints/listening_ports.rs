//! Finds the ports on which this node's tasks listen, by asking the kernel in each task's namespace.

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
    let table = || endpoints.lock().ignore_poison();
    let mut by_path: BTreeMap<PathBuf, Vec<EndpointId>> = BTreeMap::new();
    for (id, e) in table().all().iter().filter(|(_, e)| !e.ended) {
        by_path.entry(e.netns.clone()).or_default().push(id.clone());
    }
    let scan = tokio::task::spawn_blocking(move || {
        by_path
            .into_iter()
            .filter_map(|(path, ids)| Some((ids, read_namespace(&path, None)?.0)))
            .collect::<Vec<_>>()
    });
    let Ok(found) = scan.await else { return };
    let mut table = table();
    for (ids, ports) in found {
        for id in ids {
            table.set_listening(&id, &ports);
        }
    }
}

/// Also returns the namespace's cookie if `events` will report the next change.
pub(crate) fn read_namespace(
    path: &Path,
    events: Option<&SocketEvents>,
) -> Option<(ListeningPorts, Option<NetnsCookie>)> {
    let read = || {
        let cookie = events.and_then(|events| events.arm().ok());
        Some((sockdiag::listening_ports(ADDRESS).ok()?, cookie))
    };
    netns::visit(&Netns::open(path).ok()?, read).ok()?
}

impl Endpoints {
    /// Returns whether the endpoint had other ports.
    pub(crate) fn set_listening(&mut self, id: &EndpointId, ports: &ListeningPorts) -> bool {
        let mut changed = false;
        self.update_volatile(id, |e| {
            changed = e.listening != ports.reachable || e.loopback != ports.loopback || e.ipv4_only != ports.ipv4_only;
            e.ipv4_only = ports.ipv4_only;
            (e.listening, e.loopback) = (ports.reachable.clone(), ports.loopback.clone());
        });
        changed
    }
}
