//! Reads the kernel's traffic counters inside namespaces, for netd's flow statistics.
//!
//! A task's namespace shows what its own network stack has seen. A *sandbox*, the namespace in which the
//! IPVS data path routes a network, shows what was balanced or dropped on the way.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use model::{api::FlowCounts, problem::Explain};

use crate::{
    bpf::{BpfError, FlowCounters},
    ipvs::{Ipvs, IpvsError},
    netns::{self, Netns, NetnsError},
    rtnl::{Rtnl, RtnlError},
};

/// Reasons of drops, each with its counters as `nstat` names them.
type Reasons = &'static [(&'static str, &'static [&'static str])];

const TASK_DROPS: Reasons = &[
    ("accept_queue_full", &["TcpExtListenOverflows"]),
    ("udp_buffer_full", &["UdpRcvbufErrors", "Udp6RcvbufErrors"]),
];

/// IPVS does not count refusals (`ip_vs_leave`), so its ICMP answers stand for them.
const SANDBOX_DROPS: Reasons = &[
    (
        "unreachable",
        &["IcmpOutDestUnreachs", "Icmp6OutDestUnreachs", "TcpOutRsts"],
    ),
    ("too_big_for_tunnel", &["Icmp6OutPktTooBigs"]),
    ("task_source_not_its_own", &["TcpExtIPReversePathFilter"]),
    ("malformed", &["IpInHdrErrors", "Ip6InHdrErrors"]),
];

#[derive(Debug, thiserror::Error)]
pub enum TrafficError {
    #[error(transparent)]
    Bpf(#[from] BpfError),
    #[error(transparent)]
    Ipvs(#[from] IpvsError),
    #[error(transparent)]
    Netns(#[from] NetnsError),
    #[error(transparent)]
    Rtnl(#[from] RtnlError),
    #[error("cannot read the statistics in /proc/thread-self/net")]
    Proc(#[from] io::Error),
}

impl Explain for TrafficError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Bpf(e) => e.remedy(),
            Self::Ipvs(e) => e.remedy(),
            Self::Netns(e) => e.remedy(),
            Self::Rtnl(e) => e.remedy(),
            Self::Proc(_) => None,
        }
    }
}

/// Milliseconds since boot. Like the counters, it goes on while netd restarts.
pub fn clock_ms() -> u64 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is writable. The call cannot fail for this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut now) };
    now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
}

/// Bytes, retransmissions and drops in a task's own network stack.
pub fn read_task_counters(netns: &Path) -> Result<FlowCounts<u64>, TrafficError> {
    let mut counts = FlowCounts::default();
    read_in_namespace(netns, || {
        let mib = Mib::read()?;
        counts = mib.drops(TASK_DROPS);
        counts.retransmissions = mib.sum(&["TcpRetransSegs"]);
        (counts.bytes_in, counts.bytes_out) = interface_bytes(&fs::read_to_string("/proc/thread-self/net/dev")?);
        Ok(())
    })?;
    Ok(counts)
}

/// Received and sent bytes of all devices but `lo`. See `dev_seq_printf_stats()` in net/core/net-procfs.c.
fn interface_bytes(table: &str) -> (u64, u64) {
    const RECEIVED_COLUMN: usize = 0;
    const SENT_COLUMN: usize = 8;

    let devices = table
        .lines()
        .filter_map(|line| line.split_once(':'))
        .filter(|(name, _)| name.trim() != "lo");
    let sum = |column| {
        devices
            .clone()
            .filter_map(|(_, cells)| cells.split_whitespace().nth(column)?.parse::<u64>().ok())
            .sum()
    };
    (sum(RECEIVED_COLUMN), sum(SENT_COLUMN))
}

/// The IPVS data path's equivalent of [`FlowCounters::read`].
pub fn read_sandbox_counters(sandboxes: &[PathBuf]) -> Result<FlowCounters, TrafficError> {
    let mut totals = FlowCounters::default();
    for sandbox in sandboxes {
        read_in_namespace(sandbox, || add_sandbox(&mut totals))?;
    }
    Ok(totals)
}

/// Adds the counters of the calling thread's namespace.
fn add_sandbox(totals: &mut FlowCounters) -> Result<(), TrafficError> {
    for (address, counted) in Ipvs::open()?.counters_by_backend()? {
        if mesh::ipvs::is_refusing_address(address) {
            continue;
        }
        let counts = totals.backends.entry(address).or_default();
        counts.connections += counted.flows;
        counts.bytes_in += counted.octets_in;
        counts.bytes_out += counted.octets_out;
    }

    totals.node += &Mib::read()?.drops(SANDBOX_DROPS);
    // Only the tunnel's filters have the action `drop`.
    let filtered = Rtnl::open()?.filter_drops()?;
    if filtered > 0 {
        let reason = "inner_source_not_of_that_node".to_owned();
        *totals.node.drops.entry(reason).or_default() += filtered;
    }
    Ok(())
}

/// Runs `read` inside a namespace, unless that is gone.
fn read_in_namespace(path: &Path, read: impl FnOnce() -> Result<(), TrafficError> + Send) -> Result<(), TrafficError> {
    match Netns::open(path) {
        Err(e) if e.is_absent() => Ok(()),
        opened => netns::run_in(&opened?, read)?,
    }
}

/// The protocol statistics of the calling thread's namespace.
struct Mib(BTreeMap<String, u64>);

impl Mib {
    fn read() -> io::Result<Mib> {
        let file = |name| fs::read_to_string(format!("/proc/thread-self/net/{name}"));
        // A kernel without IPv6 lacks this file.
        let ipv6 = file("snmp6").unwrap_or_default();
        Ok(Mib::parse(&(file("snmp")? + &file("netstat")?), &ipv6))
    }

    /// `tables` has a line of names above each line of values. `pairs` has a name and a value on each line.
    fn parse(tables: &str, pairs: &str) -> Mib {
        let mut mib = Mib(BTreeMap::new());
        let mut lines = tables.lines().filter_map(|line| line.split_once(':'));
        while let (Some((group, names)), Some((_, values))) = (lines.next(), lines.next()) {
            for (name, value) in names.split_whitespace().zip(values.split_whitespace()) {
                mib.insert(format!("{group}{name}"), value);
            }
        }
        for (name, value) in pairs.lines().filter_map(|line| line.split_once(char::is_whitespace)) {
            mib.insert(name.to_owned(), value);
        }
        mib
    }

    /// Stores a counter, unless its value is not an unsigned number.
    fn insert(&mut self, name: String, value: &str) {
        if let Ok(count) = value.trim().parse() {
            self.0.insert(name, count);
        }
    }

    fn sum(&self, names: &[&str]) -> u64 {
        names.iter().filter_map(|name| self.0.get(*name)).sum()
    }

    fn drops(&self, reasons: Reasons) -> FlowCounts<u64> {
        let all = reasons
            .iter()
            .map(|(reason, names)| ((*reason).to_owned(), self.sum(names)));
        FlowCounts {
            drops: all.filter(|(_, count)| *count > 0).collect(),
            ..FlowCounts::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_has_every_counter() {
        let mib = Mib::read().unwrap();
        for name in TASK_DROPS.iter().chain(SANDBOX_DROPS).flat_map(|(_, names)| *names) {
            assert!(mib.0.contains_key(*name), "{name}");
        }
    }
}
