//! Subscribes to the namespaces that were read, so that only the changed ones are read again.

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

/// `RTNLGRP_*` of linux/rtnetlink.h: links, neighbours, tc; addresses, routes, rules and netconf of IPv4 and IPv6.
const GROUPS: [u32; 11] = [1, 3, 4, 5, 9, 7, 11, 8, 19, 24, 25];
/// Size of `struct ndmsg`, and an attribute of linux/neighbour.h.
const NDMSG: usize = 12;
const NDA_PROTOCOL: u16 = 12;

/// What is known since the last round. Most sysctls raise no event, so replace it by an empty one now and then.
///
/// It keeps the namespaces alive until a round finds them gone or unwanted.
#[derive(Default)]
pub struct NamespaceCache {
    host: Option<Changes>,
    pub(super) host_reading: HostReading,
    sandboxes: BTreeMap<PathBuf, Subscription>,
    tasks: BTreeMap<PathBuf, CachedTask>,
    /// The host's sysctls as last read, without those of its veths.
    host_sysctls: BTreeMap<String, String>,
    /// The numbers of wanted sandboxes and tasks. One without a subscription counts as changed.
    wanted: (usize, usize),
    /// The wanted tasks that had no namespace.
    absent: Vec<PathBuf>,
}

pub(super) struct CachedTask {
    pub(super) subscription: Subscription,
    /// Decides which sysctls were read.
    pub(super) wanted: WantedNamespace,
    pub(super) seen: ObservedNamespace,
}

pub(super) struct Subscription {
    id: NetnsId,
    changes: Changes,
}

impl Subscription {
    /// Call it inside `netns`, before reading that.
    pub(super) fn open(netns: &Netns) -> Option<Self> {
        subscribe().map(|changes| Subscription {
            id: netns.id(),
            changes,
        })
    }

    fn is_at(&self, path: &Path) -> bool {
        fs::metadata(path).is_ok_and(|file| (file.dev(), file.ino()) == (self.id.dev, self.id.inode))
    }

    fn is_unchanged(&self, path: &Path) -> bool {
        !self.changes.take() && self.is_at(path)
    }
}

impl NamespaceCache {
    /// Whether a round would find anything else than the last did. Costs two system calls for each namespace.
    pub fn has_changes(&mut self) -> bool {
        self.host.take_if(|host| host.take());
        self.note_sandbox_events();
        self.tasks.retain(|path, task| task.subscription.is_unchanged(path));
        self.absent
            .retain(|path| Netns::open(path).is_err_and(|e| e.is_absent()));
        let differs = |(key, value): (&String, &String)| sysctl::read(key).ok().flatten().as_ref() != Some(value);
        self.host.is_none()
            || self.wanted != (self.sandboxes.len(), self.tasks.len() + self.absent.len())
            || self.host_sysctls.iter().any(differs)
    }

    /// Makes the next round read all of the host, also its sysctls and its packet filter.
    pub fn forget_host(&mut self) {
        self.host_reading = HostReading::default();
    }

    /// Precedes a reading of the host and all sandboxes. Drops the tasks that must be read too.
    pub(super) fn begin_reading(&mut self, wanted: &WantedObjects) {
        self.wanted = (wanted.sandboxes.len(), wanted.tasks.len());
        self.absent.clear();
        if self.host.as_ref().is_none_or(Changes::take) {
            self.host_reading.note_event();
        }
        self.host = self.host.take().or_else(subscribe);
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
        self.skip_sandbox_events();
        self.tasks
            .retain(|path, task| wanted.tasks.get(path) == Some(&task.wanted) && task.subscription.is_unchanged(path));
    }

    pub(super) fn note_sandbox_events(&mut self) {
        self.sandboxes.retain(|path, sandbox| sandbox.is_unchanged(path));
    }

    pub(super) fn note_absent_task(&mut self, path: &Path) {
        self.absent.push(path.to_owned());
    }

    pub(super) fn forget_task(&mut self, path: &Path) {
        self.tasks.remove(path);
    }

    pub(super) fn skip_sandbox_events(&self) {
        for sandbox in self.sandboxes.values() {
            sandbox.changes.take();
        }
    }

    pub(super) fn task(&self, path: &Path) -> Option<&ObservedNamespace> {
        self.tasks.get(path).map(|task| &task.seen)
    }

    pub(super) fn store_task(&mut self, path: &Path, task: CachedTask) {
        self.tasks.insert(path.to_owned(), task);
    }

    pub(super) fn store_host(&mut self, wanted: &WantedNamespace, seen: &ObservedNamespace) {
        let to_task = |device: &str| {
            let kind = wanted.links.get(device).map(|link| &link.kind);
            matches!(kind, Some(overlay::LinkKind::Veth { far: Ns::Task(_), .. }))
        };
        let shared = seen
            .sysctls
            .iter()
            .filter(|(key, _)| !overlay::device_of(key).is_some_and(to_task));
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
    Changes::open(NETLINK_ROUTE, &GROUPS, matters).ok()
}

/// Leaves out the neighbours that the kernel learns by itself.
fn matters(kind: u16, body: &[u8]) -> bool {
    let (libc::RTM_NEWNEIGH | libc::RTM_DELNEIGH, Some((header, attrs))) = (kind, body.split_first_chunk::<NDMSG>())
    else {
        return true;
    };
    let state = u16::from_ne_bytes([header[8], header[9]]);
    state & libc::NUD_PERMANENT != 0 || Attrs(attrs).get(NDA_PROTOCOL) == Some(&[PROTOCOL][..])
}
