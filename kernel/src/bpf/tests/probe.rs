//! Probes the running kernel's features. Its version says nothing, because distributions backport them.

use std::os::fd::{AsFd as _, FromRawFd as _, OwnedFd};

use crate::bpf::{
    sys::{addr, bpf},
    test_run::{self, PacketOrigin},
};

const PROG_LOAD: libc::c_int = 5;
/// `BPF_PROG_TYPE_SCHED_CLS`.
const SCHED_CLS: u32 = 3;
/// `BPF_F_ADJ_ROOM_DECAP_L3_IPV6` (Linux 6.3).
const DECAP_IPV6: i32 = 1 << 8;

/// `union bpf_attr` of `BPF_PROG_LOAD`, as far as it is needed.
#[repr(C)]
struct Load {
    prog_type: u32,
    insn_cnt: u32,
    insns: u64,
    license: u64,
}

/// `struct bpf_insn`. Both registers share one byte, with the destination in the low nibble.
#[repr(C)]
struct Insn {
    code: u8,
    registers: u8,
    off: i16,
    imm: i32,
}

/// Whether BPF can decapsulate IPv6 from IPv4. `packet` is a sample, with `headers` bytes between its Ethernet header
/// and the inner IPv6 header.
pub(super) fn unwraps_ipv6(packet: &[u8], headers: usize) -> bool {
    // Control: every kernel succeeds without the flag, treating the rest as IPv4.
    assert_eq!(shrink(packet, headers, 0), 0);
    match shrink(packet, headers, DECAP_IPV6) {
        0 => true,
        e if e == -libc::EINVAL => false,
        e => panic!("bpf_skb_adjust_room: {e}"),
    }
}

/// The result of `bpf_skb_adjust_room` for removing `headers` bytes.
fn shrink(packet: &[u8], headers: usize, flags: i32) -> i32 {
    let insn = |code, registers, imm| Insn {
        code,
        registers,
        off: 0,
        imm,
    };
    let program = [
        // r2 = -headers, r3 = BPF_ADJ_ROOM_MAC, r4 = flags; r1 is the packet already
        insn(0xb7, 2, -i32::try_from(headers).unwrap()),
        insn(0xb7, 3, 1),
        insn(0xb7, 4, flags),
        // bpf_skb_adjust_room; its result is the verdict
        insn(0x85, 0, 50),
        insn(0x95, 0, 0),
    ];
    let mut load = Load {
        prog_type: SCHED_CLS,
        insn_cnt: program.len() as u32,
        insns: addr(program.as_ptr()),
        license: addr(c"GPL".as_ptr()),
    };
    // SAFETY: the program and the NUL-terminated licence are readable; nothing else owns the descriptor.
    let fd = unsafe {
        let fd = bpf(PROG_LOAD, &mut load).unwrap();
        OwnedFd::from_raw_fd(i32::try_from(fd).unwrap())
    };
    let came = PacketOrigin {
        ifindex: 1,
        gso_size: 0,
    };
    test_run::run(fd.as_fd(), packet, came, 1).unwrap().0
}
