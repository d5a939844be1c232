//! The filter behind WireGuard that keeps one member from sending as another.
//!
//! WireGuard proves a packet's inner address, whereas the IPVS data path knows senders by the source MAC inside VXLAN.
//! Both end with the node's id, and the filter compares them. Classic BPF needs no maps, and is the same for all peers.

use libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_H, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_JSET, BPF_LD, BPF_MISC, BPF_RET, BPF_W,
    BPF_X,
};
use overlay::wireguard::GOSSIP_PORT;

// Jump targets: positions in `CODE`.
const ICMP: u8 = 18;
const DROP: u8 = 21;
const PASS: u8 = 22;

// Offsets from the start of the IPv4 header.
const VERSION_AND_HEADER_LEN: u32 = 0;
const TOTAL_LENGTH: u32 = 2;
const FRAGMENT_FIELD: u32 = 6;
const PROTOCOL: u32 = 9;
const SOURCE_ADDRESS: u32 = 12;
const ICMP_TYPE: u32 = 20;
const UDP_DESTINATION_PORT: u32 = 22;
/// Offset of the id in the source MAC: IPv4 20, UDP 8, VXLAN 8, destination MAC 6, prefix 2.
const ID_IN_MAC: u32 = 44;

/// A first fragment must carry the whole MAC, also after reassembly has cut it to a multiple of 8 bytes.
const MIN_LENGTH: u32 = 52;
const IPV4_WITHOUT_OPTIONS: u32 = 0x45;
const FRAGMENT_OFFSET_MASK: u32 = 0x1fff;
const NODE_ID_MASK: u32 = 0x00ff_ffff;
const ICMP_ECHOREPLY: u32 = 0;
const ICMP_ECHO: u32 = 8;
const TC_ACT_OK: u32 = 0;
const TC_ACT_SHOT: u32 = 2;
/// Copies the accumulator to the register X.
const BPF_TAX: u32 = 0;

/// The program. A load beyond a packet's end passes the packet, but then its length is wrong, and the IP
/// layer drops it.
pub(super) const CODE: &[[u8; 8]] = &[
    load(BPF_B, VERSION_AND_HEADER_LEN),
    jump(1, BPF_JEQ, IPV4_WITHOUT_OPTIONS, 2, DROP),
    // A later fragment is of no use without its first.
    load(BPF_H, FRAGMENT_FIELD),
    jump(3, BPF_JSET, FRAGMENT_OFFSET_MASK, PASS, 4),
    // Only gossip has TCP sockets in the namespace, and it checks certificates.
    load(BPF_B, PROTOCOL),
    jump(5, BPF_JEQ, libc::IPPROTO_TCP as u32, PASS, 6),
    load(BPF_H, TOTAL_LENGTH),
    jump(7, BPF_JGE, MIN_LENGTH, 8, DROP),
    load(BPF_B, PROTOCOL),
    jump(9, BPF_JEQ, libc::IPPROTO_ICMP as u32, ICMP, 10),
    jump(10, BPF_JEQ, libc::IPPROTO_UDP as u32, 11, DROP),
    load(BPF_H, UDP_DESTINATION_PORT),
    jump(12, BPF_JEQ, GOSSIP_PORT as u32, PASS, 13),
    // Other UDP is VXLAN: compare the id in the source address with that in the inner source MAC.
    load(BPF_W, SOURCE_ADDRESS),
    instruction(BPF_ALU | BPF_AND, 0, 0, NODE_ID_MASK),
    instruction(BPF_MISC | BPF_TAX, 0, 0, 0),
    load(BPF_W, ID_IN_MAC),
    jump(17, BPF_JEQ | BPF_X, 0, PASS, DROP),
    // Only echo and its reply: an ICMP error could lower the MTU towards a third node.
    load(BPF_B, ICMP_TYPE),
    jump(19, BPF_JEQ, ICMP_ECHO, PASS, 20),
    jump(20, BPF_JEQ, ICMP_ECHOREPLY, PASS, DROP),
    // `DROP` and `PASS`.
    instruction(BPF_RET, 0, 0, TC_ACT_SHOT),
    instruction(BPF_RET, 0, 0, TC_ACT_OK),
];

const fn load(size: u32, offset: u32) -> [u8; 8] {
    instruction(BPF_LD | BPF_ABS | size, 0, 0, offset)
}

/// Encodes a conditional jump that stands at `position`. Both targets are absolute positions too.
const fn jump(position: u8, test: u32, value: u32, if_true: u8, if_false: u8) -> [u8; 8] {
    instruction(BPF_JMP | test, if_true - position - 1, if_false - position - 1, value)
}

/// `struct sock_filter`.
const fn instruction(code: u32, if_true: u8, if_false: u8, value: u32) -> [u8; 8] {
    let code = (code as u16).to_ne_bytes();
    let value = value.to_ne_bytes();
    [
        code[0], code[1], if_true, if_false, value[0], value[1], value[2], value[3],
    ]
}
