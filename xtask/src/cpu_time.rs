//! Estimates the CPU time of a process and its descendants.
//!
//! The kernel's own sum, which `wait4` returns, lacks every process that ends without being waited for. A lab's daemons
//! end that way, with their PID namespace. So this module samples /proc instead.

use std::collections::BTreeMap;
use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(500);
/// The unit of the times in /proc: `USER_HZ` is 100 on all architectures that netd supports.
const TICK: Duration = Duration::from_millis(10);

pub(crate) struct CpuMeter {
    stop: mpsc::Sender<()>,
    sampler: JoinHandle<u32>,
}

impl CpuMeter {
    pub(crate) fn start(root: u32) -> CpuMeter {
        let (stop, stopped) = mpsc::channel();
        let sampler = std::thread::spawn(move || {
            let (mut total, mut previous) = (0, 0);
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // The sum falls when a process ends that nobody waits for. Its time has been counted already.
                let sum = ticks_of_tree(&read_processes(), root);
                total += sum.saturating_sub(previous);
                previous = sum;
            }
            total
        });
        CpuMeter { stop, sampler }
    }

    /// The result lacks the last interval, and those in which a daemon has ended.
    pub(crate) fn finish(self) -> Duration {
        drop(self.stop);
        TICK * self.sampler.join().unwrap_or_default()
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Process {
    parent: u32,
    /// User and system time, with that of the children that it has waited for.
    ticks: u32,
}

fn read_processes() -> BTreeMap<u32, Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        Some((pid, parse_stat(&fs::read_to_string(entry.path().join("stat")).ok()?)?))
    });
    processes.collect()
}

/// Reads the fields 4 and 14 to 17 of /proc/PID/stat, which proc(5) describes.
fn parse_stat(text: &str) -> Option<Process> {
    // The name of the command, field 2, may contain spaces and parentheses.
    let mut fields = text.rsplit_once(')')?.1.split_ascii_whitespace();
    let parent = fields.nth(1)?.parse().ok()?;
    let times = fields.skip(9).take(4).map(|field| field.parse::<u32>().ok());
    Some(Process {
        parent,
        ticks: times.sum::<Option<u32>>()?,
    })
}

fn ticks_of_tree(processes: &BTreeMap<u32, Process>, root: u32) -> u32 {
    let children = processes.iter().filter(|(_, process)| process.parent == root);
    let of_children: u32 = children.map(|(pid, _)| ticks_of_tree(processes, *pid)).sum();
    of_children + processes.get(&root).map_or(0, |process| process.ticks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_counts_its_descendants_and_no_other_process() {
        let stat = |parent: u32| format!("9 (a) b) S {parent} 9 9 0 -1 0 70 0 0 0 1 20 300 4000 20 0 1 0");
        let processes = [(2, 1), (3, 2), (4, 3), (5, 1)].map(|(pid, parent)| (pid, parse_stat(&stat(parent)).unwrap()));
        assert_eq!(ticks_of_tree(&processes.into(), 2), 3 * 4321);
    }
}
