//! Sends a copy of an admitted packet to each of its receivers.

use core::mem::offset_of;

use aya_ebpf::{
    bindings::{BPF_F_TUNINFO_IPV6, BPF_F_ZERO_CSUM_TX},
    helpers::generated::{bpf_clone_redirect, bpf_skb_set_tunnel_key, bpf_skb_store_bytes},
};
use ebpf_abi::{
    Mac,
    multicast::{MAX_COPIES, counter, kind, tunnel_key},
};
use packet::{DROP, Packet, map_entry::Entries as _};

use crate::{
    maps::{Job, RECEIVERS, TunnelKey, borrow_job, count, job_pointer},
    rate_limit::charge_group_packet,
};

const OUTER_TTL: u8 = 64;

/// Sends the copies, and returns the verdict for the original. `NEEDS_KEYS` says that the VXLAN device takes its
/// outer addresses from each packet.
///
/// The verifier follows every round of the loop, so the loop holds nothing but the calls that need the packet.
#[inline(never)]
pub fn send<const NEEDS_KEYS: bool>(packet: Packet) -> i32 {
    let skb = packet.0;
    let Some(job) = job_pointer() else { return DROP };
    // SAFETY: the pointer is the program's context, which is valid for the whole run.
    if unsafe { charge_group_packet((*skb).len, (*skb).gso_size) } == 0 {
        return DROP;
    }

    let mut error = 0;
    for _ in 0..MAX_COPIES {
        let device = prepare_group_copy(error as u32);
        if device == 0 {
            break;
        }

        // SAFETY: the context and the job are valid for this run, and the helpers read only the sizes given.
        unsafe {
            if bpf_skb_store_bytes(skb, 0, (&raw const (*job).macs).cast(), size_of::<[Mac; 2]>() as u32, 0) != 0 {
                count(counter::COPY_FAILED);
                break;
            }
            if NEEDS_KEYS {
                // Linux before 6.0 refuses the whole key, and keeps the short one. A veth ignores both.
                let key = (&raw mut (*job).key).cast();
                bpf_skb_set_tunnel_key(skb, key, offset_of!(TunnelKey, local) as u32, (*job).key_flags.into());
                bpf_skb_set_tunnel_key(skb, key, size_of::<TunnelKey>() as u32, (*job).key_flags.into());
            }
            error = bpf_clone_redirect(skb, device, 0);
        }
    }
    DROP
}

/// Addresses the job to its next receiver. Returns the device for that copy, or 0 after the last one.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn prepare_group_copy(previous_error: u32) -> u32 {
    if previous_error != 0 {
        count(counter::COPY_FAILED);
    }
    // SAFETY: `advance` borrows no job by itself.
    unsafe { borrow_job() }.and_then(advance).unwrap_or(0)
}

#[inline(always)]
fn advance(job: &mut Job) -> Option<u32> {
    // The sender's own kernel has looped the packet back, if its socket asks for that.
    if job.is_to_group != 0 && job.next.kind == job.sender.kind && job.next.id == job.sender.id {
        job.next = RECEIVERS.entry(&job.next)?.get().next;
    }
    let receiver = RECEIVERS.entry(&job.next)?.get();

    // In the tunnel, the destination MAC names the node, as it does for unicast.
    job.macs = [receiver.mac, job.network.node_mac];
    if job.is_to_group == 0 {
        job.next.kind = kind::NONE;
    } else {
        if job.next.kind == kind::ENDPOINT {
            job.macs[0] = job.group_mac;
        }
        // Some kernels reuse a removed entry's memory at once, perhaps for another network.
        if receiver.next.vni != job.sender.vni {
            return None;
        }
        job.next = receiver.next;
    }

    job.key.vni = job.sender.vni;
    job.key.ttl = OUTER_TTL;
    job.key.remote = receiver.remote;
    job.key.local = receiver.local;
    job.key_flags = if receiver.tunnel_key == tunnel_key::IPV6 {
        BPF_F_TUNINFO_IPV6
    } else {
        BPF_F_ZERO_CSUM_TX
    };
    Some(receiver.device)
}
