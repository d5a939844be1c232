//! Layouts of the *port tables*, in which the flow program of IPVS remembers client ports.
//!
//! They are LRU maps inside the array of maps `port_tables`, so netd can replace one by a larger one while the program
//! runs. See docs/design/datapaths.md, "Colliding flows".

/// A port table. Its number is its cell in `port_tables`.
#[repr(u32)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortTable {
    /// Established TCP connections, where short flows cannot evict them.
    Open,
    /// Established connections that are moved. Unlike others, these break if they lose an entry.
    Moved,
    /// TCP connections that are not established yet, or closed.
    Recent,
    /// Flows of UDP and SCTP.
    Datagrams,
}

impl PortTable {
    pub const ALL: [Self; 4] = [Self::Open, Self::Moved, Self::Recent, Self::Datagrams];

    #[inline(always)]
    pub const fn cell(self) -> u32 {
        self as u32
    }
}

/// Cells of `port_tables`: one for each table, and one for its predecessor while it grows.
pub const TABLE_CELLS: usize = 2 * PortTable::ALL.len();

/// The state of a TCP handshake, and of each flow of another protocol.
pub const UNCONFIRMED: u16 = 0;
pub const ESTABLISHED: u16 = 1;
pub const CLOSED: u16 = 2;
/// A moved TCP connection whose peer has sent nothing yet. So a client cannot fill [`PortTable::Moved`] on its own.
pub const UNANSWERED: u16 = 3;

/// The cell of the array `port_timeouts` with the seconds for which IPVS may remember a closed TCP connection.
pub const CLOSED_TCP_CELL: u32 = 0;
/// The same for an idle UDP flow.
pub const IDLE_UDP_CELL: u32 = 1;

/// IPVS keeps a connection in TIME-WAIT, and an SCTP association, for these times. No setting changes them.
const TIME_WAIT_S: u32 = 120;
const SCTP_S: u32 = 900;

const TCP: u8 = 6;
const UDP: u8 = 17;

/// A flow, under a [`FlowKey`](crate::ipvs::FlowKey). Its way back and its claim are copies with the differences that
/// the fields name.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PortEntry {
    pub last_seen: u32,
    pub service: u32,
    pub holder: u32,
    pub target: u16,
    /// The port in the sandbox. In a way back, the client's own.
    pub port: u16,
    pub state: u16,
    /// In a claim in [`PortTable::Open`]: how many connections share it.
    pub connections: u16,
}

const _: () = assert!(size_of::<PortEntry>() == 20);

/// Returns the seconds for which IPVS or the backend may still know an idle flow that is not [`ESTABLISHED`].
/// `read_timeout` returns a cell of `port_timeouts`.
#[inline(always)]
pub fn idle_lifetime(protocol: u8, read_timeout: impl Fn(u32) -> u32) -> u32 {
    let seconds = match protocol {
        TCP => read_timeout(CLOSED_TCP_CELL).max(TIME_WAIT_S),
        UDP => read_timeout(IDLE_UDP_CELL),
        _ => SCTP_S,
    };
    // The kernel's timers fire up to an eighth late.
    seconds + seconds / 8 + 1
}
