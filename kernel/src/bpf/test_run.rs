//! Runs a program on a crafted packet with `BPF_PROG_TEST_RUN`, for tests.

use std::{io, os::fd::BorrowedFd};

use super::sys::{PROG_TEST_RUN, addr, bpf, raw};

/// The `test` member of `union bpf_attr`.
#[repr(C)]
#[derive(Default)]
struct TestRunAttr {
    prog_fd: u32,
    retval: u32,
    size_in: u32,
    size_out: u32,
    data_in: u64,
    data_out: u64,
    repeat: u32,
    duration: u32,
    ctx_size_in: u32,
    ctx_size_out: u32,
    ctx_in: u64,
    ctx_out: u64,
    flags: u32,
    cpu: u32,
}

/// `struct __sk_buff` up to `gso_size`; the kernel takes `ifindex`, `gso_size` and few others.
#[repr(C)]
#[derive(Clone, Copy)]
struct Context {
    words: [u32; 48],
}

/// Word of `ifindex` in `struct __sk_buff`: len, pkt_type, mark, queue_mapping, protocol, vlan (3), priority,
/// ingress_ifindex, ifindex.
const IFINDEX: usize = 10;
/// Word of `gso_size`, the last that the kernel takes.
const GSO_SIZE: usize = 44;

/// How the packet came in.
#[derive(Clone, Copy)]
pub(super) struct PacketOrigin {
    pub(super) ifindex: u32,
    /// Payload bytes per segment; 0 for a single packet.
    pub(super) gso_size: u32,
}

/// Runs `program` on `packet`, `repeat` times. Returns the verdict, the resulting packet, and the mean run
/// time in ns.
pub(super) fn run(
    program: BorrowedFd<'_>,
    packet: &[u8],
    origin: PacketOrigin,
    repeat: u32,
) -> io::Result<(i32, Vec<u8>, u32)> {
    let mut out = vec![0u8; packet.len() + 512];
    let mut ctx = Context { words: [0; 48] };
    ctx.words[IFINDEX] = origin.ifindex;
    ctx.words[GSO_SIZE] = origin.gso_size;

    let mut attr = TestRunAttr {
        prog_fd: raw(program),
        size_in: packet.len() as u32,
        size_out: out.len() as u32,
        data_in: addr(packet.as_ptr()),
        data_out: addr(out.as_mut_ptr()),
        repeat,
        ctx_size_in: size_of::<Context>() as u32,
        ctx_in: addr(&ctx),
        ..TestRunAttr::default()
    };
    // SAFETY: all buffers are valid for the sizes given.
    unsafe { bpf(PROG_TEST_RUN, &mut attr) }?;
    out.truncate(attr.size_out as usize);
    Ok((attr.retval.cast_signed(), out, attr.duration))
}
