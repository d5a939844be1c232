//! The supplementary groups of a Unix socket's peer.

use std::{
    io,
    os::fd::{AsRawFd, BorrowedFd},
};

/// The groups that the peer had when it connected (`SO_PEERGROUPS`, Linux 4.13). Unlike `/proc/PID/status`, this cannot
/// describe another process that has reused the pid.
pub fn peer_groups(socket: BorrowedFd<'_>) -> io::Result<Vec<u32>> {
    // The first call has no room. If there are groups, it fails with ERANGE and reports the size needed.
    let mut groups: Vec<libc::gid_t> = Vec::new();
    loop {
        let mut bytes = size_of_val(groups.as_slice()) as libc::socklen_t;
        // SAFETY: `groups` has room for `bytes` bytes, and the kernel writes no more than that.
        let result = unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_PEERGROUPS,
                groups.as_mut_ptr().cast(),
                &raw mut bytes,
            )
        };

        let needed = bytes as usize / size_of::<libc::gid_t>();
        match nix::errno::Errno::result(result) {
            Ok(_) => {
                groups.truncate(needed);
                return Ok(groups);
            }
            Err(nix::errno::Errno::ERANGE) if needed > groups.len() => groups.resize(needed, libc::gid_t::MAX),
            Err(e) => return Err(e.into()),
        }
    }
}
