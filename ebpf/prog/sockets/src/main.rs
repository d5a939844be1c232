//! Reports that the listening sockets of a watched namespace may have changed. The programs permit every call.
//!
//! netd attaches them to the root cgroup, to learn without polling which ports a task listens on. An event
//! names only the network namespace and the protocol, and netd then lists the sockets itself.
#![no_std]
#![no_main]
#![allow(unreachable_pub, reason = "the macro makes entry points of its own")]

use core::cell::Cell;

use aya_ebpf::{
    EbpfContext,
    bindings::{BPF_F_NO_PREALLOC, BPF_SOCK_OPS_STATE_CB, BPF_SOCK_OPS_STATE_CB_FLAG, BPF_SOCK_OPS_TCP_LISTEN_CB},
    btf_maps::{HashMap, RingBuf},
    helpers::bpf_get_netns_cookie,
    macros::{btf_map, cgroup_sock, sock_ops},
    programs::{SockContext, SockOpsContext},
};
use ebpf_abi::sockets::{KIND_BITS, MAX_NAMESPACES, RING_BYTES, SCTP, TCP, UDP};

const PERMIT: i32 = 1;
const SOCK_STREAM: u32 = 1;
const IPPROTO_UDP: u32 = 17;
const IPPROTO_SCTP: u32 = 132;
const TCP_LISTEN: u32 = 10;

/// The kinds that netd waits for, by a namespace's cookie. An event clears its bit, so no task can flood the ring.
#[btf_map(name = "armed")]
static ARMED: HashMap<u64, u32, MAX_NAMESPACES, { BPF_F_NO_PREALLOC as usize }> = HashMap::new();
#[btf_map(name = "events")]
static EVENTS: RingBuf<u64, RING_BYTES> = RingBuf::new();

/// Reports a TCP socket that begins or ceases to listen.
#[sock_ops]
pub fn netd_listen(ctx: SockOpsContext) -> u32 {
    let op = ctx.op();
    if op == BPF_SOCK_OPS_TCP_LISTEN_CB && report(&ctx, TCP) {
        // shutdown(2) ends a listener without releasing its socket, so ask for its changes of state. If that
        // fails, `netd_close` still reports the release.
        let _ = ctx.set_cb_flags((ctx.cb_flags() | BPF_SOCK_OPS_STATE_CB_FLAG) as i32);
    } else if op == BPF_SOCK_OPS_STATE_CB && ctx.arg(0) == TCP_LISTEN {
        report(&ctx, TCP);
    }
    PERMIT as u32
}

#[cgroup_sock(post_bind4)]
pub fn netd_bind4(ctx: SockContext) -> i32 {
    report_protocol(&ctx, IPPROTO_UDP, UDP)
}

#[cgroup_sock(post_bind6)]
pub fn netd_bind6(ctx: SockContext) -> i32 {
    report_protocol(&ctx, IPPROTO_UDP, UDP)
}

#[cgroup_sock(sock_create)]
pub fn netd_socket(ctx: SockContext) -> i32 {
    report_protocol(&ctx, IPPROTO_SCTP, SCTP)
}

/// Reports a closed socket. Unlike [`netd_listen`], it also sees the end of listeners that are older than the
/// watch.
#[cgroup_sock(sock_release)]
pub fn netd_close(ctx: SockContext) -> i32 {
    // A stream socket without a peer may have been a listener.
    // SAFETY: the kernel passes a valid `bpf_sock`, which outlives this run.
    if unsafe { (*ctx.sock).type_ == SOCK_STREAM && (*ctx.sock).dst_port == 0 } {
        report(&ctx, TCP);
    }
    report_protocol(&ctx, IPPROTO_UDP, UDP)
}

/// Reports an event of `kind` if the socket has this IP protocol. Always returns [`PERMIT`].
#[inline(always)]
fn report_protocol(ctx: &SockContext, protocol: u32, kind: u32) -> i32 {
    // SAFETY: the kernel passes a valid `bpf_sock`, which outlives this run.
    if unsafe { (*ctx.sock).protocol } == protocol {
        report(ctx, kind);
    }
    PERMIT
}

/// Sends an event of this kind if netd waits for one. Returns whether the socket's namespace is watched.
#[inline(always)]
fn report(ctx: &impl EbpfContext, kind: u32) -> bool {
    // SAFETY: the helper takes the context of both program types.
    let cookie = unsafe { bpf_get_netns_cookie(ctx.as_ptr()) };
    let Some(armed) = ARMED.get_ptr_mut(cookie) else {
        return false;
    };
    // SAFETY: the memory stays valid for this run. A race between two programs only repeats an event.
    let armed = unsafe { &*armed.cast::<Cell<u32>>() };
    if armed.get() & kind != 0 && EVENTS.output(cookie << KIND_BITS | u64::from(kind), 0).is_ok() {
        armed.set(armed.get() & !kind);
    }
    true
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // Never reached: the verifier would refuse the loop.
    loop {}
}

#[unsafe(no_mangle)]
#[unsafe(link_section = "license")]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
