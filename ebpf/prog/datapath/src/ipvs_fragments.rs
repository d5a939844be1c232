//! Prepares IPv4 fragments for a backend on an IPVS node.
//!
//! IPVS reassembles the fragments that its sandbox forwards. If they have "don't fragment", as those of translated
//! IPv6 clients do, the whole datagram is then too big for the task's veth, however small the fragments were.

use aya_ebpf::{bindings::__sk_buff, helpers::generated::bpf_l3_csum_replace};

use crate::{skb::Skb, wire};

/// Clears "don't fragment" if the IPv4 packet is a fragment. Returns 0 on failure.
///
/// It is a global function, so the verifier checks it once. No caller may keep a pointer into the packet.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn allow_refragmenting(context: *mut __sk_buff) -> u32 {
    const WORD_LEN: u32 = 4;
    const OFFSET: u32 = wire::ETH_LEN + wire::IPV4_FRAGMENT_WORD as u32 * WORD_LEN;
    const CHECKSUM: u32 = wire::ETH_LEN + wire::IPV4_CHECKSUM_OFFSET;

    let skb = Skb::new(context);
    let mut old = 0u32;
    if !skb.load(OFFSET, &mut old) {
        return 0;
    }
    if old & wire::IPV4_FRAGMENT_MASK.to_be() == 0 {
        return 1;
    }

    let new = old & !wire::IPV4_DONT_FRAGMENT.to_be();
    // SAFETY: the context is valid, and the helper checks the offset.
    let status = unsafe { bpf_l3_csum_replace(context, CHECKSUM, old.into(), new.into(), WORD_LEN.into()) };
    u32::from(status == 0 && skb.store(OFFSET, &new))
}
