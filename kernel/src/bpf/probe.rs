//! Asks the kernel for features that its version does not tell, since distributions backport them.

use std::{
    io,
    os::fd::{AsFd, FromRawFd, OwnedFd},
};

use aya::{
    programs::ProgramType,
    sys::{BpfHelper, is_helper_supported},
};

use super::sys::{PROG_TEST_RUN, addr, bpf, raw};

const PROG_LOAD: libc::c_int = 5;
/// `BPF_PROG_TYPE_SCHED_CLS`.
const CLASSIFIER: u32 = 3;
/// Size of `struct bpf_tunnel_key` with the local address, from Linux 6.0 on.
const KEY_WITH_SOURCE: i32 = 44;

#[repr(C)]
struct Load {
    program_type: u32,
    count: u32,
    instructions: u64,
    license: u64,
}

#[repr(C)]
#[derive(Default)]
struct Run {
    program: u32,
    result: u32,
    size_in: u32,
    size_out: u32,
    data_in: u64,
}

/// True if the probe itself fails: then so does the load, with a better message.
pub(crate) fn has_redirect_peer() -> bool {
    is_helper_supported(ProgramType::SchedClassifier, BpfHelper::BPF_FUNC_redirect_peer).unwrap_or(true)
}

/// Whether a program can choose the source address of packets that leave through the VXLAN device.
pub fn can_set_tunnel_source() -> io::Result<bool> {
    takes_tunnel_key(KEY_WITH_SOURCE)
}

fn instruction(code: u8, destination: u8, source: u8, offset: i16, value: i32) -> u64 {
    let registers = u64::from(source << 4 | destination);
    u64::from(code) | registers << 8 | u64::from(offset.cast_unsigned()) << 16 | u64::from(value.cast_unsigned()) << 32
}

/// Runs `return bpf_skb_set_tunnel_key(skb, zeros, size, 0)` on a packet that goes nowhere. `size` is at most 48.
fn takes_tunnel_key(size: i32) -> io::Result<bool> {
    let mut run = Run::default();
    set_tunnel_key(size, &mut run)?;
    Ok(run.result == 0)
}

fn set_tunnel_key(size: i32, run: &mut Run) -> io::Result<()> {
    let zero_stack = (1..=6).map(|word| instruction(0x7a, 10, 0, -8 * word, 0));
    let call = [
        // r2 = r10 - 48, r3 = size, r4 = 0, call, exit.
        instruction(0xbf, 2, 10, 0, 0),
        instruction(0x07, 2, 0, 0, -48),
        instruction(0xb7, 3, 0, 0, size),
        instruction(0xb7, 4, 0, 0, 0),
        instruction(0x85, 0, 0, 0, BpfHelper::BPF_FUNC_skb_set_tunnel_key as i32),
        instruction(0x95, 0, 0, 0, 0),
    ];
    let instructions: Vec<u64> = zero_stack.chain(call).collect();
    let mut load = Load {
        program_type: CLASSIFIER,
        count: instructions.len() as u32,
        instructions: addr(instructions.as_ptr()),
        license: addr(c"Dual MIT/GPL".as_ptr()),
    };
    // SAFETY: both addresses are readable during the call. Nobody else owns the descriptor that it returns.
    let program = unsafe { OwnedFd::from_raw_fd(bpf(PROG_LOAD, &mut load)? as i32) };
    let packet = [0u8; 64];
    *run = Run {
        program: raw(program.as_fd()),
        size_in: packet.len() as u32,
        data_in: addr(packet.as_ptr()),
        ..Run::default()
    };
    // SAFETY: the packet is readable for the size given.
    unsafe { bpf(PROG_TEST_RUN, run) }.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_stay_out_of_the_memory_behind_a_short_argument() {
        let mut runs = [Run::default(), Run::default()];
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
