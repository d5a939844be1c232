//! The filter behind WireGuard that keeps one member from sending as another.
//!
//! WireGuard proves a packet's inner address, whereas the IPVS data path knows senders by the source MAC inside VXLAN.
//! Both end with the node's id, and the filter compares them. Classic BPF needs no maps, and is the same for all peers.

use libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_H, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_JSET, BPF_LD, BPF_MISC, BPF_RET, BPF_W,
    BPF_X,
};
use overlay::wireguard::GOSSIP_PORT;

/// Positions of the last instructions.
const ICMP: u8 = 18;
const DROP: u8 = 21;
const PASS: u8 = 22;

/// Offset of the id in the source MAC: IPv4 20, UDP 8, VXLAN 8, destination MAC 6, prefix 2.
const ID_IN_MAC: u32 = 44;
/// A first fragment must carry the whole MAC, also after reassembly has cut it to a multiple of 8 bytes.
const MIN_LENGTH: u32 = 52;

/// A load beyond the packet's end passes it. But then its length is wrong, and the IP layer drops it.
pub(super) const CODE: &[[u8; 8]] = &[
    // IPv4 without options.
    load(BPF_B, 0),
    jump(1, BPF_JEQ, 0x45, 2, DROP),
    // A later fragment is of no use without its first.
    load(BPF_H, 6),
    jump(3, BPF_JSET, 0x1fff, PASS, 4),
    // Only gossip has TCP sockets in the namespace, and it checks certificates.
    load(BPF_B, 9),
    jump(5, BPF_JEQ, libc::IPPROTO_TCP as u32, PASS, 6),
    load(BPF_H, 2),
    jump(7, BPF_JGE, MIN_LENGTH, 8, DROP),
    load(BPF_B, 9),
    jump(9, BPF_JEQ, libc::IPPROTO_ICMP as u32, ICMP, 10),
    jump(10, BPF_JEQ, libc::IPPROTO_UDP as u32, 11, DROP),
    load(BPF_H, 22),
    jump(12, BPF_JEQ, GOSSIP_PORT as u32, PASS, 13),
    // The id in the source address goes to the register X.
    load(BPF_W, 12),
    instruction(BPF_ALU | BPF_AND, 0, 0, 0x00ff_ffff),
    instruction(BPF_MISC, 0, 0, 0),
    load(BPF_W, ID_IN_MAC),
    jump(17, BPF_JEQ | BPF_X, 0, PASS, DROP),
    // Only echo and its reply: an ICMP error could lower the MTU towards a third node.
    load(BPF_B, 20),
    jump(19, BPF_JEQ, 8, PASS, 20),
    jump(20, BPF_JEQ, 0, PASS, DROP),
    // `TC_ACT_SHOT`, `TC_ACT_OK`.
    instruction(BPF_RET, 0, 0, 2),
    instruction(BPF_RET, 0, 0, 0),
];

const fn load(size: u32, offset: u32) -> [u8; 8] {
    instruction(BPF_LD | BPF_ABS | size, 0, 0, offset)
}

/// `at`, `yes` and `no` are positions in the program.
const fn jump(at: u8, test: u32, value: u32, yes: u8, no: u8) -> [u8; 8] {
    instruction(BPF_JMP | test, yes - at - 1, no - at - 1, value)
}

/// `struct sock_filter`.
const fn instruction(code: u32, yes: u8, no: u8, value: u32) -> [u8; 8] {
    let code = (code as u16).to_ne_bytes();
    let value = value.to_ne_bytes();
    [code[0], code[1], yes, no, value[0], value[1], value[2], value[3]]
}
