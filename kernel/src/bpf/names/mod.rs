//! User space side of the DNS program. It shares nothing with the data paths.
//!
//! The program answers tasks' queries from `name_table`, even while netd is down. Each namespace has a
//! *view*, which says where it sends queries and which networks it searches. The agent's DNS server keeps
//! both maps current through [`NameProgram`].
//!
//! The table holds only the networks that a namespace of this node sees. It has no negative entries, so only netd
//! decides whether an unknown name is forwarded. For an alias with a dot, which may be a public domain, the program
//! answers only A, AAAA and MX.
//!
//! The reply enters `lo` anew, so that conntrack and NAT in the task treat it as a reply. For that, netd sets
//! `route_localnet` and `accept_local` of the task's `lo`. These settings and the empty qdisc stay when netd removes
//! the filter.
//!
//! # Stale names
//!
//! A table that nobody updates must not answer beside another server. So for each query, the program looks up the
//! socket on the server's address, first on netd's port 60 and then on port 53. A socket on 0.0.0.0 is the task's own
//! server, and counts as none.
//!
//! - If the socket has the mark of netd or its stand-in, `KEEPER_MARK`, the program answers from the table, and
//!   passes other queries on.
//! - If there is no socket, it answers from the table too. It swallows other queries for 15 s, so that clients try
//!   again, and then gives them SERVFAIL.
//! - At any other socket, it *retires* the view: it stays silent in this namespace until a netd attaches it again.
//!
//! # Upgrades
//!
//! The old program answers until netd has exchanged its filter atomically. With another `ABI`, it keeps its own maps
//! until then.

mod filter;
mod pins;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddrV4, UdpSocket},
    os::fd::{AsFd as _, AsRawFd as _, OwnedFd},
    path::Path,
};

use ebpf_abi::names::{KEEPER_MARK, MAX_NETWORKS, NameEntry, NameKey, ViewEntry};
use model::Vni;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, setsockopt, socket, sockopt};

pub use self::{
    filter::{AttachError, detach},
    pins::remove,
};
use super::{
    batch,
    error::{BpfError, map_error},
    mirrored_map::MirroredMap,
    sys::{self, Plain},
    table_array::GrowingTable,
};
use crate::netns::Netns;

const _: () = assert!(MAX_NETWORKS >= model::limits::MAX_SERVICE_NETWORKS);

// SAFETY: `ebpf_abi::names` has only integers in these, and checks their sizes at compile time.
unsafe impl Plain for NameKey {}
// SAFETY: as above.
unsafe impl Plain for NameEntry {}
// SAFETY: as above.
unsafe impl Plain for ViewEntry {}

/// The queries that the program answers in one namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespaceView {
    /// The address of the DNS server.
    pub address: Ipv4Addr,
    /// Whether to answer on other ports than 53 too, to which a NAT rule may have moved the queries.
    pub any_port: bool,
    /// The networks whose names resolve, in search order.
    pub networks: Vec<Vni>,
}

/// The loaded program and its maps. They keep working after this is dropped.
#[derive(Debug)]
pub struct NameProgram {
    program: OwnedFd,
    names: GrowingTable,
    views: MirroredMap<u32, ViewEntry>,
    last_view: OwnedFd,
    answers: OwnedFd,
    /// The number of entries in `name_table`.
    len: usize,
}

impl NameProgram {
    /// Adopts or creates the pins in `dir`. Call [`NameProgram::replace`] before any other write.
    pub fn open(dir: &Path) -> Result<NameProgram, BpfError> {
        let (program, names, [views, last_view, answers]) = pins::open(dir)?;
        Ok(NameProgram {
            program,
            names,
            views: MirroredMap::open("views", views)?,
            last_view,
            answers,
            len: 0,
        })
    }

    /// Reads the table, and writes its differences from `wanted`. Returns their number.
    pub fn replace(&mut self, mut wanted: BTreeMap<NameKey, Option<NameEntry>>) -> Result<usize, BpfError> {
        self.len = 0;
        // Reduce `wanted` to the changes: an equal entry leaves it, and an unwanted key enters it as `None`.
        let compare = |key: NameKey, entry: NameEntry| {
            self.len += 1;
            if *wanted.entry(key).or_default() == Some(entry) {
                wanted.remove(&key);
            }
        };
        batch::read_all(self.names.fd().as_fd(), compare).map_err(map_error("names", "read"))?;
        self.apply(&wanted)?;
        Ok(wanted.len())
    }

    /// Deletes the keys without an entry, which makes room, and writes the others.
    pub fn apply(&mut self, changes: &BTreeMap<NameKey, Option<NameEntry>>) -> Result<(), BpfError> {
        for (key, _) in changes.iter().filter(|(_, entry)| entry.is_none()) {
            let existed = sys::delete(self.names.fd().as_fd(), key).map_err(map_error("names", "delete"))?;
            self.len = self.len.saturating_sub(existed.into());
        }

        // A changed entry counts too, which at worst makes the table grow a little early.
        let writes = changes.values().flatten().count();
        self.names
            .reserve(self.len + writes)
            .map_err(map_error("names", "enlarge the table"))?;

        let map = self.names.fd().as_fd();
        for (key, entry) in changes {
            let Some(entry) = entry else { continue };
            let old: Option<NameEntry> = sys::lookup(map, key).map_err(map_error("names", "read"))?;
            sys::update(map, key, entry).map_err(map_error("names", "write"))?;
            self.len += usize::from(old.is_none());
        }
        Ok(())
    }

    /// Makes the program answer in a namespace. Replaces another version of it atomically.
    pub fn attach(&mut self, netns: &Netns, view: &NamespaceView) -> Result<(), AttachError> {
        if view.networks.len() > MAX_NETWORKS {
            return Err(AttachError::Networks(view.networks.len()));
        }

        let entry = ViewEntry {
            inode: netns.id().inode,
            address: view.address.to_bits().to_be(),
            any_port: view.any_port.into(),
            retired: 0,
            networks: std::array::from_fn(|i| view.networks.get(i).map_or(0, |vni| vni.get())),
        };

        let mut views = self.views.get_all().iter();
        let existing = views.find(|(_, view)| view.inode == entry.inode).map(|(id, _)| *id);
        let id = match existing {
            Some(id) => {
                // The program may have retired the view, which the mirror does not know.
                self.views.refresh_key(id)?;
                id
            }
            None => self.next_view_id().map_err(map_error("last_view", "write"))?,
        };
        self.views.upsert(id, entry)?;
        filter::attach(netns, self.program.as_fd(), id)
    }

    /// Allocates the id of a view. Ids rotate, so that a filter that netd could not remove does not get the
    /// next namespace's view.
    fn next_view_id(&self) -> io::Result<u32> {
        /// A class id has 16 bits, and tc reserves the highest.
        const MAX_VIEW_ID: u32 = 0xffdf;
        let last: u32 = sys::lookup(self.last_view.as_fd(), &0u32)?.unwrap_or(0);
        let mut ids = (last + 1..=MAX_VIEW_ID).chain(1..=last);
        let id = ids.find(|id| !self.views.get_all().contains_key(id));
        let id = id.ok_or(io::Error::from_raw_os_error(libc::ENOSPC))?;
        sys::update(self.last_view.as_fd(), &0u32, &id)?;
        Ok(id)
    }

    /// Deletes the views whose namespace's inode `keep` rejects.
    pub fn retain_views(&mut self, keep: impl Fn(u64) -> bool) -> Result<(), BpfError> {
        let views = self.views.get_all().iter();
        let unwanted = Vec::from_iter(views.filter(|(_, view)| !keep(view.inode)).map(|(id, _)| *id));
        unwanted.iter().try_for_each(|id| self.views.remove(id).map(drop))
    }

    pub fn name_count(&self) -> usize {
        self.len
    }

    /// Queries answered from the table since the maps were created.
    pub fn answers(&self) -> io::Result<u64> {
        sys::lookup_per_cpu(self.answers.as_fd(), 0, sys::possible_cpus()?)
    }
}

/// Binds the DNS server's socket, with a mark that tells the program that its owner keeps the table
/// current. If a socket without this mark listens, the program leaves the queries to it.
///
/// netd and its stand-in may both bind the address. See [`crate::shared_port`].
pub fn bind_marked_socket(address: SocketAddrV4) -> io::Result<UdpSocket> {
    let socket = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&socket, sockopt::Mark, &KEEPER_MARK)?;
    setsockopt(&socket, sockopt::ReusePort, &true)?;
    bind(socket.as_raw_fd(), &SockaddrIn::from(address))?;
    Ok(socket.into())
}
