//! Encodes single BPF instructions (RFC 9669), for the tiny programs that probe the kernel and for patching
//! calls in a compiled object.

/// `BPF_ALU64 | BPF_ADD | BPF_K`: `destination += immediate`.
pub(super) const ADD_IMMEDIATE: u8 = 0x07;
/// `BPF_ALU64 | BPF_MOV | BPF_K`: `destination = immediate`.
pub(super) const MOVE_IMMEDIATE: u8 = 0xb7;
/// `BPF_ALU64 | BPF_MOV | BPF_X`: `destination = source`.
pub(super) const MOVE_REGISTER: u8 = 0xbf;
/// `BPF_ST | BPF_MEM | BPF_DW`: `*(u64 *)(destination + offset) = immediate`.
pub(super) const STORE_IMMEDIATE: u8 = 0x7a;
/// `BPF_JMP | BPF_CALL`: calls the kernel function with the number `immediate`.
pub(super) const CALL: u8 = 0x85;
/// `BPF_JMP | BPF_EXIT`: returns register 0.
pub(super) const EXIT: u8 = 0x95;

/// The register that points to the top of the stack.
pub(super) const FRAME_POINTER: u8 = 10;

/// Encodes a little-endian `struct bpf_insn`. `destination` and `source` are register numbers.
pub(super) fn encode(opcode: u8, destination: u8, source: u8, offset: i16, immediate: i32) -> u64 {
    let registers = u64::from(source << 4 | destination);
    u64::from(opcode)
        | registers << 8
        | u64::from(offset.cast_unsigned()) << 16
        | u64::from(immediate.cast_unsigned()) << 32
}
