//! Subscribes to the namespaces that were read, so that only the changed ones are read again.
//!
//! A *round* reads the host's namespace, the *sandbox* of each IPVS network, and the namespace of each
//! task. Entering them all is slow on a full node. [`NamespaceCache`] keeps each reading with an rtnetlink
//! subscription, and drops the entry when an event arrives. So a missing entry means "changed".

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use netlink_sys::protocols::NETLINK_ROUTE;
use overlay::{Ns, ObservedNamespace, OverlayPlan, WantedNamespace, WantedObjects};

use super::host_reading::HostReading;
use crate::{
    netlink::{Attrs, Changes},
    netns::{self, Netns, NetnsId},
    rtnl::PROTOCOL,
    sysctl,
};

/// The multicast groups of all objects that a round reads.
const GROUPS: [u32; 11] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_NEIGH,
    libc::RTNLGRP_TC,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV6_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV6_ROUTE,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV6_RULE,
    libc::RTNLGRP_IPV4_NETCONF,
    libc::RTNLGRP_IPV6_NETCONF,
];
/// The size of `struct ndmsg`, and the offset of its `ndm_state` (linux/neighbour.h).
const NDMSG_LEN: usize = 12;
const NDM_STATE_OFFSET: usize = 8;
const NDA_PROTOCOL: u16 = 12;

/// The readings of the last round. Most sysctls raise no event, so the caller should replace the cache with
/// an empty one periodically.
///
/// It keeps the namespaces alive until a round finds them gone or unwanted.
#[derive(Default)]
pub struct NamespaceCache {
    /// The subscription to the host's namespace. `None` counts as changed.
    host: Option<Changes>,
    pub(super) host_reading: HostReading,
    sandboxes: BTreeMap<PathBuf, Subscription>,
    tasks: BTreeMap<PathBuf, CachedTask>,
    /// The host's sysctls as last read, without those of its veths.
    host_sysctls: BTreeMap<String, String>,
    /// How many sandboxes and tasks the last round wanted. One without a subscription counts as changed.
    wanted_sandboxes: usize,
    wanted_tasks: usize,
    /// The wanted tasks that had no namespace.
    absent: Vec<PathBuf>,
}

pub(super) struct CachedTask {
    pub(super) subscription: Subscription,
    /// Decides which sysctls were read.
    pub(super) wanted: WantedNamespace,
    pub(super) observed: ObservedNamespace,
}

pub(super) struct Subscription {
    id: NetnsId,
    changes: Changes,
}

impl Subscription {
    /// Subscribes to the changes of `netns`. Call it inside that namespace, before reading it. Returns `None`
    /// on failure, which leaves the namespace uncached.
    pub(super) fn open(netns: &Netns) -> Option<Self> {
        subscribe().map(|changes| Subscription {
            id: netns.id(),
            changes,
        })
    }

    /// Whether `path` still leads to the subscribed namespace.
    fn is_at(&self, path: &Path) -> bool {
        fs::metadata(path).is_ok_and(|file| (file.dev(), file.ino()) == (self.id.dev, self.id.inode))
    }

    /// Consumes the waiting events. True if there were none, and the namespace is still at `path`.
    fn poll_unchanged(&self, path: &Path) -> bool {
        !self.changes.take() && self.is_at(path)
    }
}

impl NamespaceCache {
    /// Whether a round would find anything else than the last did. Costs two system calls for each namespace.
    ///
    /// Consumes the waiting events and drops the entries that they concern, so a change stays visible until the
    /// next round.
    pub fn has_changes(&mut self) -> bool {
        self.drop_changed_host();
        self.drop_changed_sandboxes();
        self.tasks.retain(|path, task| task.subscription.poll_unchanged(path));
        self.absent
            .retain(|path| Netns::open(path).is_err_and(|e| e.is_absent()));

        let is_all_cached = self.host.is_some()
            && self.wanted_sandboxes == self.sandboxes.len()
            && self.wanted_tasks == self.tasks.len() + self.absent.len();
        !is_all_cached || self.has_changed_host_sysctl()
    }

    /// Rereads the host's sysctls. One that is missing or unreadable counts as changed.
    fn has_changed_host_sysctl(&self) -> bool {
        self.host_sysctls.iter().any(|(key, cached)| match sysctl::read(key) {
            Ok(Some(current)) => current != *cached,
            Ok(None) | Err(_) => true,
        })
    }

    /// Makes the next round read all of the host, also its sysctls and its packet filter.
    pub fn forget_host(&mut self) {
        self.host_reading = HostReading::default();
    }

    /// Writes the packet filter of the eBPF data path, without a plan. Returns whether it has changed.
    pub fn update_filter(&mut self, filter: &overlay::Filter) -> Result<bool, crate::firewall::FirewallError> {
        self.host_reading.update_filter(filter)
    }

    /// Subscribes to the host and all sandboxes, which the caller reads next. Drops the tasks that it must read
    /// too.
    pub(super) fn begin_reading(&mut self, wanted: &WantedObjects) {
        self.wanted_sandboxes = wanted.sandboxes.len();
        self.wanted_tasks = wanted.tasks.len();
        self.absent.clear();

        let may_have_changed = self.host.as_ref().is_none_or(Changes::take);
        if may_have_changed {
            self.host_reading.note_event();
        }
        if self.host.is_none() {
            self.host = subscribe();
        }

        self.subscribe_to_sandboxes(wanted);
        // The coming reading includes what these events announce.
        self.discard_sandbox_events();

        self.tasks.retain(|path, task| {
            wanted.tasks.get(path) == Some(&task.wanted) && task.subscription.poll_unchanged(path)
        });
    }

    /// Keeps one subscription for each wanted sandbox. A failure is harmless: that sandbox counts as changed.
    fn subscribe_to_sandboxes(&mut self, wanted: &WantedObjects) {
        self.sandboxes
            .retain(|path, sandbox| wanted.sandboxes.contains_key(path) && sandbox.is_at(path));
        for path in wanted.sandboxes.keys() {
            if !self.sandboxes.contains_key(path)
                && let Ok(netns) = Netns::open(path)
                && let Ok(Some(subscription)) = netns::run_in(&netns, || Subscription::open(&netns))
            {
                self.sandboxes.insert(path.clone(), subscription);
            }
        }
    }

    pub(super) fn drop_changed_sandboxes(&mut self) {
        self.sandboxes.retain(|path, sandbox| sandbox.poll_unchanged(path));
    }

    pub(super) fn drop_changed_host(&mut self) {
        if self.host.as_ref().is_some_and(Changes::take) {
            self.host = None;
        }
    }

    /// Takes the host's waiting events for echoes of `plan`, so that a new VIP's route causes no full round.
    pub(super) fn discard_host_events(&mut self, plan: &OverlayPlan) {
        if self.host.as_ref().is_some_and(Changes::take) {
            self.host_reading.invalidate(plan);
        }
    }

    pub(super) fn note_absent_task(&mut self, path: &Path) {
        self.absent.push(path.to_owned());
    }

    pub(super) fn forget_task(&mut self, path: &Path) {
        self.tasks.remove(path);
    }

    pub(super) fn discard_sandbox_events(&self) {
        for sandbox in self.sandboxes.values() {
            sandbox.changes.take();
        }
    }

    pub(super) fn task(&self, path: &Path) -> Option<&ObservedNamespace> {
        self.tasks.get(path).map(|task| &task.observed)
    }

    pub(super) fn store_task(&mut self, path: &Path, task: CachedTask) {
        self.tasks.insert(path.to_owned(), task);
    }

    /// Remembers the host's sysctls, which [`NamespaceCache::has_changes`] polls.
    pub(super) fn store_host(&mut self, wanted: &WantedNamespace, observed: &ObservedNamespace) {
        let leads_to_task = |device: &str| {
            let kind = wanted.links.get(device).map(|link| &link.kind);
            matches!(kind, Some(overlay::LinkKind::Veth { far: Ns::Task(_), .. }))
        };
        let shared = observed
            .sysctls
            .iter()
            .filter(|(key, _)| !overlay::device_of_sysctl(key).is_some_and(leads_to_task));
        self.host_sysctls = shared.map(|(key, value)| (key.clone(), value.clone())).collect();
    }

    /// Drops the tasks that a plan writes to, since not every write raises an event.
    pub(super) fn invalidate(&mut self, plan: &OverlayPlan) {
        self.host_reading.invalidate(plan);
        for step in &plan.steps {
            if let Ns::Task(path) = step.ns() {
                self.tasks.remove(path);
            }
        }
    }
}

fn subscribe() -> Option<Changes> {
    Changes::open(NETLINK_ROUTE, &GROUPS, is_relevant_event).ok()
}

/// Whether an event may concern netd's objects. Neighbours that the kernel learns by itself do not.
fn is_relevant_event(kind: u16, body: &[u8]) -> bool {
    if !matches!(kind, libc::RTM_NEWNEIGH | libc::RTM_DELNEIGH) {
        return true;
    }
    let Some((header, attrs)) = body.split_first_chunk::<NDMSG_LEN>() else {
        return true;
    };
    let state = u16::from_ne_bytes([header[NDM_STATE_OFFSET], header[NDM_STATE_OFFSET + 1]]);
    state & libc::NUD_PERMANENT != 0 || Attrs(attrs).get(NDA_PROTOCOL) == Some(&[PROTOCOL][..])
}
