//! Pins each guest to one host CPU.
//!
//! A guest's processes are host processes that its kernel runs one at a time with ptrace(2). Across several CPUs, each
//! system call must wake another CPU. On two CPUs that made system calls two to three times slower.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;

/// Most guests on one CPU.
const SHARED_BY: usize = 64;

/// Reserves a CPU until dropped, also against other runs: a story under load fails on half a CPU.
#[derive(Debug)]
pub(super) struct Seat {
    cpu: usize,
    /// Bound to an abstract name, which the kernel frees when this process ends.
    _claim: UnixDatagram,
}

impl Seat {
    /// Returns `None` if the allowed CPUs are unknown; the guest then runs unpinned.
    pub(super) fn take() -> Option<Seat> {
        let allowed = sched_getaffinity(Pid::from_raw(0)).ok()?;
        let allowed: Vec<usize> = (0..CpuSet::count())
            .filter(|cpu| allowed.is_set(*cpu).unwrap_or(false))
            .collect();
        Seat::first_free("netd-lane", &allowed)
    }

    /// Shares a CPU only when all are taken.
    fn first_free(prefix: &str, allowed: &[usize]) -> Option<Seat> {
        let mut seats = (0..SHARED_BY).flat_map(|round| allowed.iter().map(move |cpu| (*cpu, round)));
        seats.find_map(|(cpu, round)| {
            let name = SocketAddr::from_abstract_name(format!("{prefix}-{cpu}-{round}")).ok()?;
            let _claim = UnixDatagram::bind_addr(&name).ok()?;
            Some(Seat { cpu, _claim })
        })
    }

    pub(super) fn cpu(&self) -> usize {
        self.cpu
    }
}

#[cfg(test)]
mod tests {
    use super::Seat;

    #[test]
    fn each_guest_has_its_own_cpu_while_there_are_some() {
        let prefix = format!("netd-seat-test-{}", std::process::id());
        let seats = [(); 5].map(|()| Seat::first_free(&prefix, &[2, 5, 9]).unwrap());
        assert_eq!(seats.each_ref().map(Seat::cpu), [2, 5, 9, 2, 5]);
        assert!(Seat::first_free(&prefix, &[]).is_none());
    }
}
