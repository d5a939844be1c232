//! Describes this machine's CPUs and memory. They guide the placement of tasks, and the sizes of the eBPF maps.

use std::{net::IpAddr, sync::OnceLock};

use model::{intent::Machine, spec::Resources};

/// Describes this machine for the managers. `address` is where it receives tunnel traffic.
pub(crate) fn describe(address: IpAddr) -> Machine {
    Machine {
        os: std::env::consts::OS.into(),
        arch: std::env::consts::ARCH.into(),
        capacity: capacity(),
        address: Some(address),
    }
}

/// Returns the CPUs and memory, each 0 if unknown. They are read once and cached.
pub fn capacity() -> Resources {
    static CAPACITY: OnceLock<Resources> = OnceLock::new();
    *CAPACITY.get_or_init(|| Resources {
        // Count only the CPUs that this process may use; its tasks get no others.
        cpu_milli: std::thread::available_parallelism().map_or(0, |cpus| cpus.get() as u64 * 1000),
        memory: std::fs::read_to_string("/proc/meminfo").map_or(0, |text| total_memory(&text)),
    })
}

/// Total memory in bytes, or 0 if unknown.
fn total_memory(meminfo: &str) -> u64 {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = line.and_then(|line| line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    kib.unwrap_or(0).saturating_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_description_has_os_architecture_and_capacity() {
        assert_eq!(total_memory("MemTotal:        2048 kB\nMemFree:  1 kB\n"), 2 << 20);
        assert_eq!(total_memory("MemFree:  1 kB\n") + total_memory("MemTotal: lots"), 0);
        let m = describe("198.51.100.1".parse().unwrap());
        assert!(m.os == "linux" && !m.arch.is_empty() && m.capacity.cpu_milli >= 1000 && m.capacity.memory > 1 << 20);
    }
}
