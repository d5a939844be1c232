//! Limits what each local endpoint, and each other node, sends to groups.
//!
//! Each packet costs its sender a span of time, and a sender may be one second ahead of the clock. That equals a
//! token bucket, but needs only one word, to which several CPUs can add.

use aya_ebpf::helpers::generated::bpf_ktime_get_coarse_ns;
use ebpf_abi::multicast::{counter, kind};
use packet::{
    field,
    map_entry::{Entries as _, add_atomically},
};

use crate::maps::{SENDERS, borrow_job, count};

const BURST_NS: u64 = 1_000_000_000;

/// Counts the job's packet, and returns 0 if it exceeds the limit. `segment_size` is 0 unless the packet stands for
/// several datagrams (`UDP_SEGMENT`), each of which counts.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn charge_group_packet(length: u32, segment_size: u32) -> u32 {
    // SAFETY: nothing that this function calls borrows the job.
    let Some(job) = (unsafe { borrow_job() }) else { return 0 };
    if job.is_to_group == 0 {
        return 1;
    }
    let (cost_ns, passed_cell, dropped_cell) = if job.sender.kind == kind::NODE {
        (
            job.network.node_packet_cost_ns,
            counter::RECEIVED,
            counter::NODE_RATE_LIMITED,
        )
    } else {
        (job.network.packet_cost_ns, counter::SENT, counter::RATE_LIMITED)
    };

    let Some(sender) = SENDERS.entry(&job.sender) else {
        return 0;
    };
    // SAFETY: the helper takes no arguments, and has no preconditions.
    let now = unsafe { bpf_ktime_get_coarse_ns() };
    let spent_until_ns = field!(sender.spent_until_ns);
    if spent_until_ns.get() >= now + BURST_NS {
        add_atomically(field!(sender.dropped), 1);
        count(dropped_cell);
        return 0;
    }

    // A race here forgets the charge of another CPU's packet, and only while the allowance is full.
    if spent_until_ns.get() < now {
        spent_until_ns.set(now);
    }
    let datagrams = u64::from(length.checked_div(segment_size).unwrap_or(0)) + 1;
    add_atomically(spent_until_ns, datagrams * u64::from(cost_ns));
    count(passed_cell);
    1
}
