//! Reports at once that a task has reconfigured its namespace, or that a namespace has left its path.
//!
//! The periodic comparison finds both too, but seconds later. Until then, new connections would go to a backend
//! that cannot answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use model::EndpointId;
use netlink_sys::protocols::NETLINK_ROUTE;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use super::veth_deletions::VethDeletions;
use crate::{
    netlink::Changes,
    netns::{self, Netns},
    rtnl::{LOOPBACK_IFINDEX, PROTOCOL, Rtnl},
};

const GROUPS: [u32; 4] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV6_ROUTE,
];
// The epoll keys of the mount table and of the deleted veths. The other keys are inodes of namespaces.
const MOUNTS_KEY: u64 = 0;
const DELETIONS_KEY: u64 = 1;
/// The offset of `rtm_protocol` in `struct rtmsg`.
const ROUTE_PROTOCOL_OFFSET: usize = 5;
/// The offset of the device's index, in both `struct ifinfomsg` and `struct ifaddrmsg`.
const INDEX_OFFSET: usize = 4;
/// The offset of `ifi_change`, the mask of changed flags, in `struct ifinfomsg`.
const CHANGED_FLAGS_OFFSET: usize = 12;
/// The offset of a device's name, which rtnl_fill_ifinfo() puts into the first attribute.
const NAME_OFFSET: usize = 20;
/// The offset of `rtm_dst_len` in `struct rtmsg`.
const PREFIX_LEN_OFFSET: usize = 1;
/// No kill switch consists of prefixes this long.
const MIN_NARROW_PREFIX: u8 = 8;

/// A set of watched namespaces. One thread may wait while another changes the set.
pub struct TaskWatch {
    epoll: Epoll,
    /// Raises an event at each mount and unmount (proc_pid_mounts(5)).
    _mounts: File,
    watched: Mutex<Watched>,
}

#[derive(Default)]
struct Watched {
    /// By the namespace's inode. Closing a socket takes it out of the epoll set.
    subscriptions: BTreeMap<u64, Changes>,
    /// The inode that each path should lead to.
    paths: BTreeMap<PathBuf, u64>,
    deletions: Option<VethDeletions>,
}

/// What has ended a [`TaskWatch::wait`].
#[derive(Debug, Default)]
pub struct TaskEvents {
    /// A link, an address or a route has changed in a watched namespace.
    pub is_reconfigured: bool,
    /// Something was mounted or unmounted, so [`TaskWatch::has_lost_path`] may have a new answer.
    pub mounts_changed: bool,
}

impl TaskWatch {
    pub fn open() -> io::Result<TaskWatch> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let mounts = File::open("/proc/self/mountinfo")?;
        epoll.add(&mounts, readable_event(MOUNTS_KEY))?;
        Ok(TaskWatch {
            epoll,
            _mounts: mounts,
            watched: Mutex::default(),
        })
    }

    /// Starts to note at which end the veths of watched namespaces are deleted. Needs `CAP_NET_BROADCAST`.
    pub fn watch_deletions(&self) -> io::Result<()> {
        let deletions = VethDeletions::open()?;
        let mut watched = self.lock();
        self.epoll.add(&deletions, readable_event(DELETIONS_KEY))?;
        watched.deletions = Some(deletions);
        Ok(())
    }

    /// Lists the endpoints whose veth was deleted from outside their task, and forgets those that no longer exist.
    /// Returns `None` without [`Self::watch_deletions`].
    pub fn unplugged_by_host(&self, exists: impl Fn(&EndpointId) -> bool) -> Option<BTreeSet<EndpointId>> {
        let mut watched = self.lock();
        let deletions = watched.deletions.as_mut()?;
        deletions.read_events();
        deletions.by_host.retain(exists);
        Some(deletions.by_host.clone())
    }

    /// Watches the contents of a namespace, and keeps it alive until [`Self::forget`]. Idempotent.
    pub fn watch_contents(&self, netns: &Netns) -> io::Result<()> {
        let inode = netns.id().inode;
        if self.lock().subscriptions.contains_key(&inode) {
            return Ok(());
        }

        let opened = netns::visit(netns, || Changes::open(NETLINK_ROUTE, &GROUPS, is_reconfiguration));
        let changes = opened.map_err(io::Error::other)??;
        let mut watched = self.lock();
        self.epoll.add(&changes, readable_event(inode))?;
        watched.subscriptions.insert(inode, changes);
        drop(watched);

        // With IPVS no device of the host leads there, so the kernel has not assigned one.
        let mut host = Rtnl::open().map_err(io::Error::other)?;
        host.assign_nsid(netns).map_err(io::Error::other)
    }

    /// Includes `path` in [`Self::has_lost_path`].
    pub fn watch_path(&self, path: &Path, netns: &Netns) {
        self.lock().paths.insert(path.to_owned(), netns.id().inode);
    }

    /// Ends both kinds of watch.
    pub fn forget(&self, path: &Path, netns: &Netns) {
        let mut watched = self.lock();
        watched.paths.remove(path);
        watched.subscriptions.remove(&netns.id().inode);
    }

    /// Blocks until an event or the timeout. The result may be empty in either case.
    pub fn wait(&self, timeout: Option<Duration>) -> io::Result<TaskEvents> {
        // epoll counts whole milliseconds, and a wait that ended early would make the caller spin.
        let timeout = timeout.and_then(|timeout| EpollTimeout::try_from(timeout + Duration::from_millis(1)).ok());
        let mut ready = [EpollEvent::empty(); 64];
        let count = match self.epoll.wait(&mut ready, timeout.unwrap_or(EpollTimeout::NONE)) {
            Err(nix::Error::EINTR) => 0,
            other => other?,
        };

        let mut watched = self.lock();
        let mut events = TaskEvents::default();
        for key in ready.iter().take(count).map(EpollEvent::data) {
            if key == DELETIONS_KEY
                && let Some(deletions) = &mut watched.deletions
            {
                deletions.read_events();
            }
            events.mounts_changed |= key == MOUNTS_KEY;
            events.is_reconfigured |= watched.subscriptions.get(&key).is_some_and(Changes::take);
        }
        Ok(events)
    }

    /// Whether a watched path no longer leads to its namespace. Costs a system call for each path.
    pub fn has_lost_path(&self) -> bool {
        let paths = self.lock().paths.clone();
        paths
            .iter()
            .any(|(path, inode)| !fs::metadata(path).is_ok_and(|file| file.ino() == *inode))
    }

    fn lock(&self) -> MutexGuard<'_, Watched> {
        self.watched.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn readable_event(key: u64) -> EpollEvent {
    EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, key)
}

/// Leaves out the events that follow each attach: the carrier, the kernel's own routes, and `lo` coming up.
fn is_reconfiguration(kind: u16, body: &[u8]) -> bool {
    let is_loopback = read_u32(body, INDEX_OFFSET) == Some(LOOPBACK_IFINDEX);
    match kind {
        libc::RTM_NEWROUTE | libc::RTM_DELROUTE if is_routine_route(body) => false,
        libc::RTM_NEWLINK | libc::RTM_DELLINK if is_inner_veth(body) => false,
        libc::RTM_NEWROUTE => !matches!(body.get(ROUTE_PROTOCOL_OFFSET), Some(&(libc::RTPROT_KERNEL | PROTOCOL))),
        libc::RTM_NEWLINK => !is_loopback && read_u32(body, CHANGED_FLAGS_OFFSET) != Some(0),
        libc::RTM_NEWADDR => !is_loopback,
        _ => true,
    }
}

/// Whether it is a narrow route of the kernel or of a routing daemon. Those change often, and can wait for the
/// periodic comparison.
fn is_routine_route(body: &[u8]) -> bool {
    let is_narrow = body
        .get(PREFIX_LEN_OFFSET)
        .is_some_and(|length| *length >= MIN_NARROW_PREFIX);
    let protocol = body.get(ROUTE_PROTOCOL_OFFSET);
    is_narrow && !matches!(protocol, Some(&(libc::RTPROT_BOOT | libc::RTPROT_STATIC | PROTOCOL)))
}

/// Whether the device leads to a container inside the task, as with Docker in Docker.
fn is_inner_veth(body: &[u8]) -> bool {
    body.get(NAME_OFFSET..).is_some_and(|name| name.starts_with(b"veth"))
}

fn read_u32(body: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*body.get(offset..)?.first_chunk()?))
}
