//! Detects changes that other programs make to netd's rules.

use std::{
    collections::BTreeSet,
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
};

use mesh::lower::ipvs::{Family, rules::TableName};
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, socket};

use super::{
    FirewallError,
    nft::message::{MessageContext, about},
};
use crate::netlink::{NetlinkError, Socket};

/// `NFNLGRP_NFTABLES` of linux/netfilter/nfnetlink.h.
pub(super) const GROUP: u32 = 7;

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
        socket.wait_for_ever().map_err(unseen)?;
        Ok(NftEvents(socket))
    }

    /// Blocks until rules change. After an error, no more events come.
    pub fn wait(&mut self) -> Result<ChangedRules, FirewallError> {
        let mut changed = ChangedRules::default();
        let taken = self.0.receive(MsgFlags::empty(), |header, body| {
            match about(header.kind, body) {
                MessageContext::Ours => changed.ours = true,
                MessageContext::Others => changed.others = true,
                MessageContext::Nothing => {}
            }
            Ok(())
        });
        match taken {
            Ok(_) => Ok(changed),
            // The lost events may have concerned any table.
            Err(NetlinkError::Overrun) => Ok(ChangedRules {
                ours: true,
                others: true,
            }),
            Err(e) => Err(unseen(e)),
        }
    }
}

fn unseen(source: NetlinkError) -> FirewallError {
    FirewallError::Netlink {
        doing: "watch",
        what: "changes".into(),
        source,
    }
}

fn subscribe() -> Result<Socket, FirewallError> {
    let mut socket = Socket::open(NETLINK_NETFILTER).map_err(unseen)?;
    socket.join(GROUP).map_err(unseen)?;
    Ok(socket)
}

/// Reports whether netd's rules may have changed since the last check.
pub(super) struct FirewallWatch(Kind);

enum Kind {
    /// nf_tables sends an event for each change.
    Events(Socket),
    /// iptables has no events, so this compares table sizes: two system calls per table and family. Only the next full
    /// read finds a change that keeps the size.
    Poll {
        sockets: Vec<(Family, OwnedFd)>,
        seen: Vec<(TableName, Family, Option<Info>)>,
    },
}

impl FirewallWatch {
    /// Watches nf_tables in the calling thread's namespace.
    pub(super) fn events() -> Result<Self, FirewallError> {
        Ok(FirewallWatch(Kind::Events(subscribe()?)))
    }

    /// Watches iptables in the calling thread's namespace. Creates missing tables, empty.
    pub(super) fn poll(tables: &BTreeSet<(TableName, Family)>) -> Result<Self, FirewallError> {
        let families: BTreeSet<Family> = tables.iter().map(|(_, f)| *f).collect();
        let open = |f: Family| raw_socket(f).map(|s| (f, s)).map_err(FirewallError::Look);
        let sockets = families.into_iter().map(open).collect::<Result<_, _>>()?;
        let mut watch = FirewallWatch(Kind::Poll {
            sockets,
            seen: tables.iter().map(|(t, f)| (*t, *f, None)).collect(),
        });
        watch.changed()?;
        Ok(watch)
    }

    pub(super) fn changed(&mut self) -> Result<bool, FirewallError> {
        match &mut self.0 {
            Kind::Events(socket) => events(socket),
            Kind::Poll { sockets, seen } => {
                let mut changed = false;
                for (table, family, held) in seen {
                    let socket = sockets.iter().find(|(f, _)| f == family);
                    let now = socket.and_then(|(_, s)| info(s.as_fd(), *family, *table).ok());
                    changed |= *held != now;
                    *held = now;
                }
                Ok(changed)
            }
        }
    }

    /// Whether each table of iptables has gained exactly so many entries since the last check. This is a check too.
    pub(super) fn has_grown_by(&mut self, growth: impl Fn(TableName, Family) -> i64) -> bool {
        let entries = |kind: &Kind| match kind {
            Kind::Events(_) => None,
            Kind::Poll { seen, .. } => {
                let counted = seen
                    .iter()
                    .map(|(table, family, info)| Some((*table, *family, i64::from((*info)?.entries))));
                counted.collect::<Option<Vec<_>>>()
            }
        };
        let Some(mut expected) = entries(&self.0) else {
            return false;
        };
        for (table, family, count) in &mut expected {
            *count += growth(*table, *family);
        }
        self.changed().is_ok() && entries(&self.0) == Some(expected)
    }

    /// A descriptor that becomes readable on a possible change.
    pub(super) fn readable(&self) -> Option<BorrowedFd<'_>> {
        match &self.0 {
            Kind::Events(socket) => Some(socket.as_fd()),
            Kind::Poll { .. } => None,
        }
    }
}

fn events(socket: &mut Socket) -> Result<bool, FirewallError> {
    let mut changed = false;
    loop {
        let taken = socket.receive(MsgFlags::MSG_DONTWAIT, |header, body| {
            changed |= about(header.kind, body) == MessageContext::Ours;
            Ok(())
        });
        match taken {
            Ok(true) => {}
            Ok(false) => return Ok(changed),
            // The lost events may have concerned netd's table.
            Err(NetlinkError::Overrun) => changed = true,
            Err(e) => return Err(unseen(e)),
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
    let answer = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level(family),
            GET_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    if answer == 0 {
        Ok(info)
    } else {
        Err(io::Error::last_os_error())
    }
}
