//! Asks the kernel for features that its version does not tell, since distributions backport them.

use std::{io, os::fd::AsFd};

use aya::{
    programs::ProgramType,
    sys::{BpfHelper, is_helper_supported},
};

use super::{
    instruction::{ADD_IMMEDIATE, CALL, EXIT, FRAME_POINTER, MOVE_IMMEDIATE, MOVE_REGISTER, STORE_IMMEDIATE, encode},
    sys::{self, PROG_TEST_RUN, addr, bpf, raw},
};

/// The stack space that the probe reserves for the key, in bytes.
const KEY_SPACE: i16 = 48;
/// Size of `struct bpf_tunnel_key` with the local address, from Linux 6.0 on.
const KEY_WITH_SOURCE: i32 = 44;

/// The start of the `test` member of `union bpf_attr`.
#[repr(C)]
#[derive(Default)]
struct TestRunAttr {
    program: u32,
    result: u32,
    size_in: u32,
    size_out: u32,
    data_in: u64,
}

/// Whether the kernel has `bpf_redirect_peer`. True if the probe itself fails: then so does the load, with
/// a better message.
pub(crate) fn has_redirect_peer() -> bool {
    is_helper_supported(ProgramType::SchedClassifier, BpfHelper::BPF_FUNC_redirect_peer).unwrap_or(true)
}

/// Whether a program can choose the source address of packets that leave through the VXLAN device.
pub fn can_set_tunnel_source() -> io::Result<bool> {
    takes_tunnel_key(KEY_WITH_SOURCE)
}

/// Whether `bpf_skb_set_tunnel_key` accepts a key of `size` bytes, at most [`KEY_SPACE`].
fn takes_tunnel_key(size: i32) -> io::Result<bool> {
    let mut run = TestRunAttr::default();
    set_tunnel_key(size, &mut run)?;
    Ok(run.result == 0)
}

/// Runs `return bpf_skb_set_tunnel_key(skb, zeros, size, 0)` on a packet that goes nowhere.
fn set_tunnel_key(size: i32, run: &mut TestRunAttr) -> io::Result<()> {
    let zero_stack = (1..=KEY_SPACE / 8).map(|word| encode(STORE_IMMEDIATE, FRAME_POINTER, 0, -8 * word, 0));
    let call = [
        // The arguments: r1 is still the packet, r2 = the key, r3 = size, r4 = 0.
        encode(MOVE_REGISTER, 2, FRAME_POINTER, 0, 0),
        encode(ADD_IMMEDIATE, 2, 0, 0, -i32::from(KEY_SPACE)),
        encode(MOVE_IMMEDIATE, 3, 0, 0, size),
        encode(MOVE_IMMEDIATE, 4, 0, 0, 0),
        encode(CALL, 0, 0, 0, BpfHelper::BPF_FUNC_skb_set_tunnel_key as i32),
        encode(EXIT, 0, 0, 0, 0),
    ];
    let instructions: Vec<u64> = zero_stack.chain(call).collect();
    let program = sys::load_classifier(&instructions)?;

    let packet = [0u8; 64];
    *run = TestRunAttr {
        program: raw(program.as_fd()),
        size_in: packet.len() as u32,
        data_in: addr(packet.as_ptr()),
        ..TestRunAttr::default()
    };
    // SAFETY: the packet is readable for the size given.
    unsafe { bpf(PROG_TEST_RUN, run) }.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_stay_out_of_the_memory_behind_a_short_argument() {
        let mut runs = [TestRunAttr::default(), TestRunAttr::default()];
        set_tunnel_key(28, &mut runs[0]).unwrap();
        // The whole union has the duration of the run at this offset.
        assert_eq!(runs[1].size_out, 0);
    }

    #[test]
    fn the_kernel_tells_which_tunnel_keys_it_takes() {
        // Every kernel knows the key without a source, and none a key of 27 bytes.
        assert_eq!([28, 27].map(|size| takes_tunnel_key(size).unwrap()), [true, false]);
    }
}
