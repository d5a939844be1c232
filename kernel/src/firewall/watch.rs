//! Detects changes that other programs make to netd's rules.
//!
//! nf_tables sends events, while iptables-legacy must be polled. [`NftEvents`] blocks a thread until
//! something changes; [`FirewallWatch`] answers without blocking, for either backend.

use std::{
    collections::BTreeSet,
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
};

use mesh::{Family, rules::TableName};
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, socket};

use super::{
    FirewallError,
    nft::message::{MessageContext, changes_claimed_addresses, classify_event},
};
use crate::netlink::{NetlinkError, Socket};

/// `NFNLGRP_NFTABLES` of linux/netfilter/nfnetlink.h.
pub(super) const GROUP: u32 = 7;

/// A blocking subscription to the changes of nf_tables.
pub struct NftEvents(Socket);

/// Whose rules have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChangedRules {
    /// Table `inet netd`.
    pub ours: bool,
    /// Tables, chains or rules of others.
    pub others: bool,
}

impl NftEvents {
    /// Subscribes in the calling thread's namespace. Fails without nf_tables.
    pub fn open() -> Result<Self, FirewallError> {
        let mut socket = subscribe()?;
        socket.disable_timeout().map_err(watch_error)?;
        Ok(NftEvents(socket))
    }

    /// Blocks until rules change. After an error, no more events come.
    pub fn wait(&mut self) -> Result<ChangedRules, FirewallError> {
        let mut changed = ChangedRules::default();
        let received = self.0.receive(MsgFlags::empty(), |header, body| {
            match classify_event(header.kind, body) {
                MessageContext::Ours if changes_claimed_addresses(header.kind, body) => {}
                MessageContext::Ours => changed.ours = true,
                MessageContext::Others => changed.others = true,
                MessageContext::Nothing => {}
            }
            Ok(())
        });
        match received {
            Ok(_) => Ok(changed),
            // The lost events may have concerned any table.
            Err(NetlinkError::Overrun) => Ok(ChangedRules {
                ours: true,
                others: true,
            }),
            Err(e) => Err(watch_error(e)),
        }
    }
}

fn watch_error(source: NetlinkError) -> FirewallError {
    FirewallError::Netlink {
        doing: "watch",
        what: "changes".into(),
        source,
    }
}

fn subscribe() -> Result<Socket, FirewallError> {
    let mut socket = Socket::open(NETLINK_NETFILTER).map_err(watch_error)?;
    socket.join(GROUP).map_err(watch_error)?;
    Ok(socket)
}

/// Reports whether netd's rules may have changed since the last check.
pub(super) struct FirewallWatch(Mechanism);

enum Mechanism {
    /// nf_tables sends an event for each change.
    Events(Socket),
    /// iptables has no events, so this compares table sizes: two system calls per table and family. Only the next full
    /// read finds a change that keeps the size.
    Poll {
        sockets: Vec<(Family, OwnedFd)>,
        tables: Vec<PolledTable>,
    },
}

struct PolledTable {
    name: TableName,
    family: Family,
    /// The result of the last check. `None` if the table could not be read.
    info: Option<Info>,
}

impl FirewallWatch {
    /// Watches nf_tables in the calling thread's namespace.
    pub(super) fn events() -> Result<Self, FirewallError> {
        Ok(FirewallWatch(Mechanism::Events(subscribe()?)))
    }

    /// Watches iptables in the calling thread's namespace. Creates missing tables, empty.
    pub(super) fn poll(tables: &BTreeSet<(TableName, Family)>) -> Result<Self, FirewallError> {
        let families: BTreeSet<Family> = tables.iter().map(|(_, family)| *family).collect();
        let mut sockets = Vec::new();
        for family in families {
            sockets.push((family, raw_socket(family).map_err(FirewallError::ReadTable)?));
        }

        let mut watch = FirewallWatch(Mechanism::Poll {
            sockets,
            tables: tables
                .iter()
                .map(|&(name, family)| PolledTable {
                    name,
                    family,
                    info: None,
                })
                .collect(),
        });
        watch.changed()?;
        Ok(watch)
    }

    pub(super) fn changed(&mut self) -> Result<bool, FirewallError> {
        match &mut self.0 {
            Mechanism::Events(socket) => drain_events(socket),
            Mechanism::Poll { sockets, tables } => {
                let mut changed = false;
                for table in tables {
                    let socket = sockets.iter().find(|(family, _)| *family == table.family);
                    let current = socket.and_then(|(_, socket)| info(socket.as_fd(), table.family, table.name).ok());
                    changed |= table.info != current;
                    table.info = current;
                }
                Ok(changed)
            }
        }
    }

    /// Checks again, and returns whether each iptables table has gained exactly `growth` entries since the last
    /// check. That tells netd's own write from a foreign one.
    pub(super) fn has_grown_by(&mut self, growth: impl Fn(TableName, Family) -> i64) -> bool {
        let Some(expected) = self.entry_counts(&growth) else {
            return false;
        };
        self.changed().is_ok() && self.entry_counts(&|_, _| 0) == Some(expected)
    }

    /// Returns each table's number of entries at the last check, plus `growth`. `None` if one is unknown.
    fn entry_counts(&self, growth: &dyn Fn(TableName, Family) -> i64) -> Option<Vec<i64>> {
        let Mechanism::Poll { tables, .. } = &self.0 else {
            return None;
        };
        tables
            .iter()
            .map(|table| Some(i64::from(table.info?.entries) + growth(table.name, table.family)))
            .collect()
    }

    /// A descriptor that becomes readable on a possible change.
    pub(super) fn readable(&self) -> Option<BorrowedFd<'_>> {
        match &self.0 {
            Mechanism::Events(socket) => Some(socket.as_fd()),
            Mechanism::Poll { .. } => None,
        }
    }
}

/// Consumes the queued events. Returns whether one may have concerned netd's table.
fn drain_events(socket: &mut Socket) -> Result<bool, FirewallError> {
    let mut changed = false;
    loop {
        let received = socket.receive(MsgFlags::MSG_DONTWAIT, |header, body| {
            changed |= classify_event(header.kind, body) == MessageContext::Ours
                && !changes_claimed_addresses(header.kind, body);
            Ok(())
        });
        match received {
            Ok(true) => {}
            Ok(false) => return Ok(changed),
            // The lost events may have concerned netd's table.
            Err(NetlinkError::Overrun) => changed = true,
            Err(e) => return Err(watch_error(e)),
        }
    }
}

/// A socket for iptables' socket options in the calling thread's namespace. With IPPROTO_RAW it receives no packets.
pub(super) fn raw_socket(family: Family) -> io::Result<OwnedFd> {
    let domain = match family {
        Family::V4 => AddressFamily::Inet,
        Family::V6 => AddressFamily::Inet6,
    };
    Ok(socket(
        domain,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::Raw,
    )?)
}

/// Returns the level of iptables' socket options.
pub(super) fn level(family: Family) -> libc::c_int {
    match family {
        Family::V4 => libc::IPPROTO_IP,
        Family::V6 => libc::IPPROTO_IPV6,
    }
}

/// `struct ipt_getinfo` of linux/netfilter_ipv4/ip_tables.h; that of IPv6 is the same.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Info {
    pub(super) name: [u8; 32],
    pub(super) valid_hooks: u32,
    pub(super) hook_entry: [u32; 5],
    pub(super) underflow: [u32; 5],
    entries: u32,
    pub(super) size: u32,
}

/// `IPT_SO_GET_INFO` and `IP6T_SO_GET_INFO`.
const GET_INFO: libc::c_int = 64;

/// Reads the size and the chain offsets of an iptables table.
pub(super) fn info(socket: BorrowedFd<'_>, family: Family, table: TableName) -> io::Result<Info> {
    let mut info = Info {
        name: [0; 32],
        valid_hooks: 0,
        hook_entry: [0; 5],
        underflow: [0; 5],
        entries: 0,
        size: 0,
    };
    for (to, from) in info.name.iter_mut().zip(table.as_str().bytes()) {
        *to = from;
    }

    let mut length = size_of::<Info>() as libc::socklen_t;
    // SAFETY: the kernel reads the name and writes at most `length` bytes, the size of `info`. Any bytes form a valid
    // `Info`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level(family),
            GET_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    if result == 0 {
        Ok(info)
    } else {
        Err(io::Error::last_os_error())
    }
}
