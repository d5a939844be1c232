//! Pins each guest to one host CPU.
//!
//! A guest's processes are host processes that its kernel runs one at a time with ptrace(2). Across several CPUs, each
//! system call must wake another CPU. On two CPUs that made system calls two to three times slower.

use std::sync::{Mutex, MutexGuard, PoisonError};

use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;

/// The CPUs in use by this process's guests.
static TAKEN: Mutex<Vec<usize>> = Mutex::new(Vec::new());

fn taken() -> MutexGuard<'static, Vec<usize>> {
    TAKEN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reserves a CPU until dropped.
#[derive(Debug)]
pub(super) struct Seat(usize);

impl Seat {
    /// Returns `None` if the allowed CPUs are unknown; the guest then runs unpinned.
    pub(super) fn take() -> Option<Seat> {
        let allowed = sched_getaffinity(Pid::from_raw(0)).ok()?;
        let allowed: Vec<usize> = (0..CpuSet::count())
            .filter(|cpu| allowed.is_set(*cpu).unwrap_or(false))
            .collect();
        let mut taken = taken();
        // Start at an offset from the pid, because concurrent lanes do not coordinate.
        let cpu = choose(&allowed, &taken, Pid::this().as_raw().unsigned_abs() as usize)?;
        taken.push(cpu);
        Some(Seat(cpu))
    }

    pub(super) fn cpu(&self) -> usize {
        self.0
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut taken = taken();
        if let Some(at) = taken.iter().position(|cpu| *cpu == self.0) {
            taken.swap_remove(at);
        }
    }
}

/// The least used CPU. Ties go to the first one from index `from`.
fn choose(allowed: &[usize], taken: &[usize], from: usize) -> Option<usize> {
    let (before, after) = allowed.split_at_checked(from.checked_rem(allowed.len())?)?;
    let have = |cpu: usize| taken.iter().filter(|t| **t == cpu).count();
    after.iter().chain(before).copied().min_by_key(|cpu| have(*cpu))
}

#[cfg(test)]
mod tests {
    use super::choose;

    #[test]
    fn each_guest_has_its_own_cpu_while_there_are_some() {
        assert_eq!(choose(&[0, 1], &[], 4), Some(0));
        assert_eq!(choose(&[0, 1], &[], 5), Some(1));
        assert_eq!(choose(&[0, 1], &[1], 5), Some(0));
        assert_eq!(choose(&[0, 1], &[1, 0], 5), Some(1));
        assert_eq!(
            choose(&[2, 5, 9], &[2, 5, 9, 2, 5], 3),
            Some(9),
            "only those that it may have"
        );
        assert_eq!(choose(&[], &[], 5), None);
    }
}
