//! The published ports whose clients pass the host's forwarding rules (`mesh/src/filtered_ports.rs`).

/// Marks the copy of a reply. The host shows it to conntrack, and then drops it.
pub const MARK_REPLY_COPY: u32 = 0x6300_0002;
/// Marks a client's packet that the host's rules have accepted.
pub const MARK_ACCEPTED: u32 = 0x6300_0003;

const CELLS_PER_PROTOCOL: u32 = (1 << u16::BITS) / u32::BITS;
/// Cells of the array `filtered_ports`, which has a bit for each port of three protocols in two families.
pub const CELLS: u32 = 6 * CELLS_PER_PROTOCOL;

/// The place of one port in `filtered_ports`.
pub struct PortBit {
    pub cell: u32,
    pub mask: u32,
}

impl PortBit {
    /// Locates `port`, which is in the host's byte order. For a protocol without ports, the cell is beyond the array.
    #[inline(always)]
    pub const fn new(v6: bool, protocol: u32, port: u16) -> Self {
        const TCP: u32 = 6;
        const UDP: u32 = 17;
        const SCTP: u32 = 132;

        let section = match protocol {
            TCP => 0,
            UDP => 2,
            SCTP => 4,
            _ => 6,
        };
        PortBit {
            cell: (section + v6 as u32) * CELLS_PER_PROTOCOL + port as u32 / u32::BITS,
            mask: 1 << (port as u32 % u32::BITS),
        }
    }
}
