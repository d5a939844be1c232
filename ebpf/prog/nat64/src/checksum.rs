//! Computes Internet checksums (RFC 1071). Sums and checksums stay in network byte order.

use aya_ebpf::{
    bindings::BPF_F_RECOMPUTE_CSUM,
    helpers::generated::{bpf_csum_diff, bpf_skb_load_bytes},
};
use packet::Packet;

/// The bytes that are copied to the stack at a time. It must be a power of two.
const CHUNK_LEN: u32 = 128;
/// Enough for a jumbo frame.
const MAX_CHUNKS: u32 = 72;

/// Adds `words` to the one's complement sum `seed`.
#[inline(always)]
pub(crate) fn add<const N: usize>(seed: u32, words: &[u32; N]) -> u32 {
    let len = size_of_val(words) as u32;
    // SAFETY: the helper only reads `words`, for their own size. The null buffer has length 0.
    unsafe { bpf_csum_diff(core::ptr::null_mut(), 0, words.as_ptr().cast_mut(), len, seed) as u32 }
}

/// Turns a sum into a checksum.
#[inline(always)]
pub(crate) fn finish(sum: u32) -> u16 {
    let folded = (sum & 0xffff) + (sum >> 16);
    !((folded + (folded >> 16)) as u16)
}

/// Writes the checksum of `seed` and of the `len` bytes from `start` on. `field` is its offset in these bytes, and
/// must hold zero. Returns `None` if they are none or too many.
#[inline(never)]
pub(crate) fn fill_in(packet: Packet, start: u32, len: u32, field: u32, seed: u32) -> Option<()> {
    let last_byte = len.checked_sub(1)?;
    let whole_chunks = last_byte / CHUNK_LEN;
    if whole_chunks > MAX_CHUNKS {
        return None;
    }

    // The last chunk comes first, while the buffer's zeros still pad it. `black_box` keeps the form of its length
    // from which the verifier learns the bounds.
    let mut chunk = [0u32; CHUNK_LEN as usize / 4];
    let last_start = start + whole_chunks * CHUNK_LEN;
    let last_len = (core::hint::black_box(last_byte) & (CHUNK_LEN - 1)) + 1;
    // SAFETY: the helper writes `last_len` bytes, which is at most the size of `chunk`.
    if unsafe { bpf_skb_load_bytes(packet.0.cast(), last_start, chunk.as_mut_ptr().cast(), last_len) } != 0 {
        return None;
    }

    let mut sum = add(seed, &chunk);
    for index in 0..MAX_CHUNKS {
        // Without `black_box`, the compiler would drop the constant bound, which the verifier needs.
        if index >= core::hint::black_box(whole_chunks) {
            break;
        }
        packet.read_into(start + index * CHUNK_LEN, &mut chunk)?;
        sum = add(sum, &chunk);
    }

    // To UDP, zero means "no checksum". Its other form in one's complement suits ICMP too.
    let checksum = match finish(sum) {
        0 => u16::MAX,
        other => other,
    };
    packet.write(start + field, &checksum, BPF_F_RECOMPUTE_CSUM)
}
