//! Resource limits, user and capabilities of a new process.

use std::io;

use nix::{
    errno::Errno,
    sys::prctl,
    unistd::{Gid, Uid, setgroups, setresgid, setresuid},
};

/// `_LINUX_CAPABILITY_VERSION_3` of linux/capability.h.
const CAPABILITY_VERSION: u32 = 0x2008_0522;

/// The privileges that a new process runs with. `None` and empty lists keep the parent's values.
#[derive(Debug, Clone, Default)]
pub struct Privileges {
    /// Resource, soft limit and hard limit of setrlimit(2).
    pub rlimits: Vec<(u8, u64, u64)>,
    pub credentials: Option<Credentials>,
    pub capabilities: Option<Capabilities>,
    pub no_new_privileges: bool,
}

#[derive(Debug, Clone)]
pub struct Credentials {
    pub uid: Uid,
    pub gid: Gid,
    pub groups: Vec<Gid>,
}

/// Sets of capabilities(7), one bit each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capabilities {
    /// The most that the process and its children can have. Root has them all.
    pub bounding: u64,
    /// The part of `bounding` that the process has if it does not run as root.
    pub ambient: u64,
}

/// The bounding set of this process.
pub fn own_capabilities() -> u64 {
    set_bits(u64::MAX)
        .filter(|bit| raw_prctl(libc::PR_CAPBSET_READ, *bit, 0) == Ok(1))
        .map(|bit| 1 << bit)
        .sum()
}

impl Privileges {
    /// Applies the privileges to the calling process. Only makes system calls, so it may run between fork and
    /// exec.
    ///
    /// The order matters: each step needs a privilege that a later one drops.
    pub fn apply(&self) -> io::Result<()> {
        for &(resource, rlim_cur, rlim_max) in &self.rlimits {
            // SAFETY: setrlimit reads one `rlimit`, which outlives the call.
            Errno::result(unsafe { libc::setrlimit(resource.into(), &libc::rlimit { rlim_cur, rlim_max }) })?;
        }

        if let Some(capabilities) = self.capabilities {
            for bit in set_bits(own_capabilities() & !capabilities.bounding) {
                raw_prctl(libc::PR_CAPBSET_DROP, bit, 0)?;
            }
            prctl::set_keepcaps(true)?;
        }

        if let Some(Credentials { uid, gid, groups }) = &self.credentials {
            setgroups(groups)?;
            setresgid(*gid, *gid, *gid)?;
            setresuid(*uid, *uid, *uid)?;
        }

        if let Some(capabilities) = self.capabilities {
            capabilities.apply()?;
        }
        if self.no_new_privileges {
            prctl::set_no_new_privs()?;
        }
        Ok(())
    }
}

impl Capabilities {
    /// Sets the capabilities of the calling process, which must have its final user already.
    fn apply(self) -> nix::Result<()> {
        let is_root = Uid::effective().is_root();
        let permitted = if is_root { self.bounding } else { self.ambient };
        let ambient = if is_root { 0 } else { self.ambient };

        let mut header = [CAPABILITY_VERSION, 0];
        // Effective, permitted and inheritable, the low halves first.
        let sets = [0, 32].map(|shift| [permitted, permitted, ambient].map(|set| (set >> shift) as u32));
        // SAFETY: both arrays have the layouts of capset(2), and outlive the call.
        Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) })?;

        for bit in set_bits(ambient) {
            raw_prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_RAISE as libc::c_ulong, bit)?;
        }
        Ok(())
    }
}

fn set_bits(set: u64) -> impl Iterator<Item = libc::c_ulong> {
    (0..64).filter(move |bit| (set >> *bit) & 1 == 1)
}

fn raw_prctl(option: libc::c_int, first: libc::c_ulong, second: libc::c_ulong) -> nix::Result<libc::c_int> {
    const UNUSED: libc::c_ulong = 0;
    // SAFETY: the options of this file take numbers and touch no memory of ours.
    Errno::result(unsafe { libc::prctl(option, first, second, UNUSED, UNUSED) })
}
