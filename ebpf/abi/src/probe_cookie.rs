//! The cookie by which a guard recognises a probe from another node's netd (`kernel/src/bpf/policy/probes.rs`).
//!
//! The cookie is the sequence number of the probe's SYN: the lower half of SipHash-2-4 (Aumasson and Bernstein,
//! 2012) over the connection's addresses and ports. Nodes of different releases compute it for each other, so it
//! must never change.

/// Returns the sequence number for a probe of this IPv4 connection. Addresses and ports are as on the wire.
///
/// The result is never 0, for which Linux would choose a number of its own.
#[inline(always)]
pub fn cookie(key: [u64; 2], client: u32, server: u32, client_port: u16, server_port: u16) -> u32 {
    let addresses = u64::from(client) << 32 | u64::from(server);
    let ports = u64::from(client_port) << 16 | u64::from(server_port);
    (siphash(key, [addresses, ports]) as u32).max(1)
}

/// SipHash-2-4 of a message of 16 bytes.
#[inline(always)]
fn siphash(key: [u64; 2], message: [u64; 2]) -> u64 {
    /// The last block holds only the length of the message.
    const LAST_BLOCK: u64 = 16 << 56;

    let mut state = [
        key[0] ^ 0x736f_6d65_7073_6575,
        key[1] ^ 0x646f_7261_6e64_6f6d,
        key[0] ^ 0x6c79_6765_6e65_7261,
        key[1] ^ 0x7465_6462_7974_6573,
    ];
    compress(&mut state, message[0]);
    compress(&mut state, message[1]);
    compress(&mut state, LAST_BLOCK);

    state[2] ^= 0xff;
    for _ in 0..4 {
        round(&mut state);
    }
    state[0] ^ state[1] ^ state[2] ^ state[3]
}

#[inline(always)]
fn compress(state: &mut [u64; 4], block: u64) {
    state[3] ^= block;
    round(state);
    round(state);
    state[0] ^= block;
}

#[inline(always)]
fn round([v0, v1, v2, v3]: &mut [u64; 4]) {
    *v0 = v0.wrapping_add(*v1);
    *v1 = v1.rotate_left(13) ^ *v0;
    *v0 = v0.rotate_left(32);
    *v2 = v2.wrapping_add(*v3);
    *v3 = v3.rotate_left(16) ^ *v2;
    *v0 = v0.wrapping_add(*v3);
    *v3 = v3.rotate_left(21) ^ *v0;
    *v2 = v2.wrapping_add(*v1);
    *v1 = v1.rotate_left(17) ^ *v2;
    *v2 = v2.rotate_left(32);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_gives_the_reference_vector_for_16_bytes() {
        let counting = [0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908];
        assert_eq!(siphash(counting, counting), 0x3f2a_cc7f_57c2_9bdb);
    }
}
