//! Probes which iptables matches the kernel has.
//!
//! One rule with an unknown match fails a whole `iptables-restore`, so netd asks before it uses an optional
//! one.

use std::{io, os::fd::AsRawFd};

use mesh::Family;

use crate::firewall::watch::{level, raw_socket};

const IPT_SO_GET_REVISION_MATCH: libc::c_int = 66;
const IP6T_SO_GET_REVISION_MATCH: libc::c_int = 68;
const IPT_SO_GET_REVISION_TARGET: libc::c_int = 67;
const XT_EXTENSION_MAXNAMELEN: usize = 29;

/// `struct xt_get_revision` of linux/netfilter/x_tables.h.
#[repr(C)]
struct Revision {
    name: [u8; XT_EXTENSION_MAXNAMELEN],
    revision: u8,
}

/// Whether the kernel has the first revision of a match. Probing loads its module. Assumes true while iptables itself
/// is not loaded; the first rule loads it.
pub(in crate::firewall) fn has(family: Family, name: &str) -> io::Result<bool> {
    let option = match family {
        Family::V4 => IPT_SO_GET_REVISION_MATCH,
        Family::V6 => IP6T_SO_GET_REVISION_MATCH,
    };
    has_first_revision(family, option, name)
}

/// Like [`has`], for a target of IPv4.
pub(super) fn has_target(name: &str) -> io::Result<bool> {
    has_first_revision(Family::V4, IPT_SO_GET_REVISION_TARGET, name)
}

fn has_first_revision(family: Family, option: libc::c_int, name: &str) -> io::Result<bool> {
    let socket = raw_socket(family)?;
    let mut query = Revision {
        name: [0; XT_EXTENSION_MAXNAMELEN],
        revision: 0,
    };
    for (to, from) in query.name.iter_mut().zip(name.bytes()) {
        *to = from;
    }

    let mut length = size_of::<Revision>() as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes, the size of `query`, and writes none.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level(family),
            option,
            (&raw mut query).cast(),
            &raw mut length,
        )
    };
    // On success, the result is the highest revision.
    if result >= 0 {
        return Ok(true);
    }

    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        // The kernel lacks the match, or has only later revisions of it.
        Some(libc::ENOENT | libc::EPROTONOSUPPORT) => Ok(false),
        Some(libc::ENOPROTOOPT) => Ok(true),
        _ => Err(error),
    }
}
