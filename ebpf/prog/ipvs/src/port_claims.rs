//! Decides which client port a flow has in the sandbox, and remembers it.
//!
//! IPVS has not chosen the backend yet, so a flow *claims* its client port for all tasks of its service, at its target
//! port. The flows that go straight to tasks share one claim, since they cannot meet each other. A new flow that
//! finds another destination's claim is *moved*. In a [`FlowKey`] here, `task` is the peer as the client addresses it.
//!
//! | entry | key | says |
//! |---|---|---|
//! | flow | the flow with the client's own port | its port in the sandbox, and its claim |
//! | way back | a moved flow with its port in the sandbox | the client's own port |
//! | claim | client, port in the sandbox, service and target port | who holds it |
//!
//! The entries stand in the [`PortTable`] for their state, and count until IPVS has certainly forgotten their flow.
//!
//! The larger steps are global functions, which the verifier checks only once. They share the per-CPU [`Work`].

use core::ops::{Deref, DerefMut};

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::{Array, ArrayOfMaps, HashMap, LpmTrie, PerCpuArray, lpm_trie::Key},
    macros::btf_map,
};
use ebpf_abi::{
    client_ports::{
        ADDRESS_CELLS, Destination, MAX_DESTINATIONS, MOVED_PORTS, address_cell, hash_address, preferred_port,
    },
    ipvs::{FlowKey, TargetKey, TargetRangeKey},
    port_ranges::PortBlock,
    port_tables::{CLOSED, ESTABLISHED, PortEntry, PortTable, UNANSWERED, UNCONFIRMED, idle_lifetime},
};
use packet::{
    ACK, FIN, RST, SYN, TCP, field,
    map_entry::{Entries as _, Entry},
};

use crate::{clock::now, port_tables};

/// The event of a packet that must change no entry, such as an ICMP error. Any other event holds the packet's TCP flags.
pub(crate) const LOOK_UP: u32 = 0x100;
/// The result for a packet that must be dropped.
pub(crate) const NO_PORT: u32 = u32::MAX;

// Flags in a key's `protocol`.
/// The client is no task. So a task cannot touch its entries by forging its address.
pub(crate) const BEHIND_HOST: u32 = 0x100;
const WAY_BACK: u32 = 0x200;
const CLAIM: u32 = 0x400;

/// The holder of a claim for flows that go straight to tasks. Other holders are hashes of a destination.
const TASKS: u32 = 0;
const PORT_ATTEMPTS: u32 = 16;

// What a new flow may do with its port. These are no ports, since a global function passes only integers.
const KEEP_PORT: u32 = 0x1_0000;
const MAY_MOVE: u32 = 0x1_0001;
const MUST_MOVE: u32 = 0x1_0002;

// The values of a cell of `HAS_MOVED`, besides 0.
const PEER_WAS_UNWATCHED: u32 = 1;
const PEER_WAS_WATCHED: u32 = 2;

#[repr(C)]
struct Work {
    /// The flow at hand.
    key: FlowKey,
    flow: PortEntry,
    /// Room for one of its other entries.
    other_key: FlowKey,
    other: PortEntry,
    /// Not 0 from [`require_move`] until the next filter has handled the same packet.
    must_move: u32,
}

#[btf_map(name = "destination_table")]
static DESTINATIONS: ArrayOfMaps<HashMap<TargetKey, Destination, 1>, 1> = ArrayOfMaps::new();
/// The same for the ranges that this node's addresses publish.
#[btf_map(name = "node_ranges")]
static NODE_RANGES: LpmTrie<[u32; 5], Destination, MAX_DESTINATIONS, { BPF_F_NO_PREALLOC as usize }> = LpmTrie::new();
#[btf_map(name = "port_timeouts")]
static TIMEOUTS: Array<u32, 2> = Array::new();
/// Not 0 in the cell of each peer to which a flow was ever moved. Tasks' flows have cells of their own, so that
/// they do not slow down the traffic from outside.
#[btf_map(name = "has_moved")]
static HAS_MOVED: Array<u32, { 2 * ADDRESS_CELLS }> = Array::new();
/// Not 0 in the cells of the host's addresses, and of the destinations at which two published ports can meet.
#[btf_map(name = "watched")]
static WATCHED: Array<u32, ADDRESS_CELLS> = Array::new();
/// Counts the packets that found no free port.
#[btf_map(name = "port_drops")]
static DROPS: PerCpuArray<u64, 1> = PerCpuArray::new();
#[btf_map(name = "port_work")]
static WORK: PerCpuArray<Work, 1> = PerCpuArray::new();

/// A global function's access to this CPU's [`Work`].
///
/// A global function takes no pointer, so each one makes its own handle. It calls the others through the handle's
/// methods. These take `&mut self`, which ends every reference into the [`Work`] before the callee changes it.
struct WorkHandle(*mut Work);

impl WorkHandle {
    /// # Safety
    ///
    /// No reference into the [`Work`] may be in use while the handle lives, except those that the handle returns.
    #[inline(always)]
    unsafe fn new() -> Option<WorkHandle> {
        WORK.get_ptr_mut(0).map(WorkHandle)
    }

    #[inline(always)]
    fn is_port_free(&mut self, port: u16) -> bool {
        is_port_free(port.into()) != 0
    }

    #[inline(always)]
    fn save_flow(&mut self, state: u16) {
        save_flow(state.into());
    }
}

impl Deref for WorkHandle {
    type Target = Work;

    #[inline(always)]
    fn deref(&self) -> &Work {
        // SAFETY: the cell is this CPU's own, and the handle's creator has promised that nobody else borrows it.
        unsafe { &*self.0 }
    }
}

impl DerefMut for WorkHandle {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut Work {
        // SAFETY: as in `deref`.
        unsafe { &mut *self.0 }
    }
}

/// The place for the flow that [`port_for_peer`] and [`port_for_client`] handle.
///
/// # Safety
///
/// The reference must not be used after a call of either.
#[inline(always)]
pub(crate) unsafe fn flow_key() -> Option<&'static mut FlowKey> {
    // SAFETY: the cell is this CPU's own, and the caller's promise covers the other users.
    WORK.get_ptr_mut(0).map(|work| unsafe { &mut (*work).key })
}

/// Returns false if no flow to the peer whose address ends in `last_word` is moved. Of `flags`, only
/// [`BEHIND_HOST`] counts.
#[inline(always)]
pub(crate) fn has_moved_flows(last_word: u32, flags: u32) -> bool {
    HAS_MOVED
        .get(moved_cell(last_word, flags))
        .is_some_and(|cell| *cell != 0)
}

/// Whether flows through the host can collide if they have the address that ends in `last_word`.
#[inline(always)]
pub(crate) fn is_watched(last_word: u32) -> bool {
    WATCHED.get(address_cell(last_word)).is_some_and(|cell| *cell != 0)
}

/// Looks for an address and port among the ranges that this node publishes.
#[inline(always)]
fn find_range_of_node(address: &[u32; 4], protocol: u8, port: u16) -> Option<&'static Destination> {
    // The node's addresses are all watched, and the array costs less than the trie.
    if !is_watched(address[3]) {
        return None;
    }
    let range = TargetRangeKey::new(address, PortBlock::single(protocol, port));
    NODE_RANGES.get(&Key::new(range.prefix_len, range.data))
}

/// Whether a flow through the host was moved while this peer was watched. Such a flow must go on afterwards.
///
/// The host's own flows to other peers do not count, since its address finds them. So they do not slow down these
/// peers' clients outside.
#[inline(always)]
pub(crate) fn stays_watched(last_word: u32) -> bool {
    HAS_MOVED
        .get(moved_cell(last_word, BEHIND_HOST))
        .is_some_and(|cell| *cell == PEER_WAS_WATCHED)
}

#[inline(always)]
fn record_move(key: &FlowKey) {
    let value = if is_watched(key.task[3]) {
        PEER_WAS_WATCHED
    } else {
        PEER_WAS_UNWATCHED
    };
    if let Some(cell) = HAS_MOVED.entry(moved_cell(key.task[3], key.protocol)) {
        cell.set(value.max(cell.get()));
    }
}

#[inline(always)]
fn moved_cell(last_word: u32, flags: u32) -> u32 {
    2 * address_cell(last_word) + u32::from(flags & BEHIND_HOST != 0)
}

/// Makes the packet's flow, if it is new, leave its port although nobody claims that. The next filter at `nvup` must
/// be the one that calls [`port_for_peer`]. The peer's address ends in `last_word`.
#[inline(always)]
pub(crate) fn require_move(last_word: u32) {
    // Without this cell, that filter would skip the packet.
    if let Some(cell) = HAS_MOVED.entry(moved_cell(last_word, BEHIND_HOST))
        && let Some(work) = WORK.entry(0)
    {
        cell.set(PEER_WAS_WATCHED);
        field!(work.must_move).set(1);
    }
}

/// Tracks a client's packet. Returns its client port in the sandbox, or [`NO_PORT`].
#[inline(always)]
pub(crate) fn port_for_peer(event: u32) -> u32 {
    open_if_new(track_from_client(event))
}

/// Tracks a packet to a client. Returns the client's own port.
#[inline(always)]
pub(crate) fn port_for_client(event: u32) -> u32 {
    open_if_new(track_to_client(event))
}

/// The tracking functions do not call [`open_flow`] themselves, so that the stack frames do not add up.
#[inline(always)]
fn open_if_new(tracked: u32) -> u32 {
    match tracked {
        KEEP_PORT..=MUST_MOVE => open_flow(tracked),
        port => port,
    }
}

/// Returns the port in the sandbox, or for a new flow the argument of [`open_flow`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn track_from_client(event: u32) -> u32 {
    // SAFETY: the callers hold no reference into the work.
    let Some(mut work) = (unsafe { WorkHandle::new() }) else {
        return NO_PORT;
    };
    let own_port = work.key.client_port;
    let is_tcp = is_tcp(&work.key);
    let is_syn = event as u8 & (SYN | ACK) == SYN;
    let must_move = core::mem::take(&mut work.must_move);

    if let Some(flow) = find(&work.key) {
        work.flow = flow.get();
        if event == LOOK_UP {
            return work.flow.port.into();
        }
        if is_syn {
            if work.flow.state == ESTABLISHED {
                work.save_flow(CLOSED);
            }
        } else if is_tcp || is_live(&work.key, flow) {
            continue_flow(&mut work, is_tcp, event);
            return work.flow.port.into();
        }
    }

    // A connection may be older than this program, or than its peer's readiness. It is adopted with its port, unless
    // this end looks like the server, whose port needs no claim.
    let is_midstream = is_tcp && !is_syn;
    let is_adoptable =
        event as u8 & (SYN | FIN | RST) == 0 && u16::from_be(own_port) > u16::from_be(work.key.task_port);
    if event == LOOK_UP || (is_midstream && !is_adoptable) {
        return own_port.into();
    }
    if is_midstream {
        KEEP_PORT
    } else if must_move != 0 {
        MUST_MOVE
    } else {
        MAY_MOVE
    }
}

/// Returns the client's own port, or for a new flow [`KEEP_PORT`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn track_to_client(event: u32) -> u32 {
    // SAFETY: the callers hold no reference into the work.
    let Some(mut work) = (unsafe { WorkHandle::new() }) else {
        return NO_PORT;
    };
    let arrived_port = work.key.client_port;
    let is_tcp = is_tcp(&work.key);

    let mut is_first_answer = false;
    if has_moved_flows(work.key.task[3], work.key.protocol) {
        work.select_way_back(arrived_port);
        if let Some(way_back) = find(&work.other_key)
            && (is_tcp || is_live(&work.key, way_back))
        {
            work.key.client_port = way_back.get().port;
            is_first_answer = way_back.get().state == UNANSWERED;
        }
    }
    let own_port = work.key.client_port;
    if event == LOOK_UP || (is_tcp && event as u8 & RST == 0 && !is_first_answer) {
        return own_port.into();
    }

    match find(&work.key) {
        Some(flow) if flow.get().port == arrived_port => {
            work.flow = flow.get();
            if is_tcp && event as u8 & RST == 0 {
                work.save_flow(UNCONFIRMED);
            } else {
                continue_flow(&mut work, is_tcp, event);
            }
        }
        // The peer has addressed the client's own port, and expects the answer from there.
        _ if !is_tcp && own_port == arrived_port => return KEEP_PORT,
        _ => {}
    }
    own_port.into()
}

/// Records a further packet of the flow at hand.
#[inline(always)]
fn continue_flow(work: &mut WorkHandle, is_tcp: bool, event: u32) {
    let flow = &work.flow;
    let state = if event as u8 & (FIN | RST) != 0 {
        CLOSED
    } else if is_tcp && flow.state == UNCONFIRMED {
        ESTABLISHED
    } else {
        flow.state
    };
    if state != flow.state || flow.last_seen != now() {
        work.save_flow(state);
    }
}

/// Enters a new flow. `freedom` is [`KEEP_PORT`], [`MAY_MOVE`] or [`MUST_MOVE`]. Returns its port in the sandbox, or
/// [`NO_PORT`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn open_flow(freedom: u32) -> u32 {
    // SAFETY: the callers hold no reference into the work.
    let Some(mut work) = (unsafe { WorkHandle::new() }) else {
        return NO_PORT;
    };
    let own_port = work.key.client_port;
    let Some(destination) = work.describe_new_flow() else {
        // The destination may have belonged to a service when an earlier flow had these ports.
        if has_moved_flows(work.key.task[3], work.key.protocol) {
            remove_recent(&work.key);
        }
        return own_port.into();
    };

    let must_move = freedom == MUST_MOVE || destination.has_other_targets != 0;
    let mut port = own_port;
    if freedom != KEEP_PORT && (must_move || !work.is_port_free(own_port)) {
        port = find_other_port(&mut work, own_port);
        // Without another port the flow takes its chance, unless it could break an established connection.
        work.select_claim(own_port);
        if port == own_port && port_tables::get(PortTable::Open, &work.other_key).is_some() {
            if let Some(drops) = DROPS.entry(0) {
                drops.set(drops.get() + 1);
            }
            return NO_PORT;
        }
    }

    if port != own_port {
        record_move(&work.key);
    } else if has_moved_flows(work.key.task[3], work.key.protocol) {
        // The way back of an expired flow would divert this one's replies.
        work.select_way_back(own_port);
        remove_recent(&work.other_key);
    }

    work.flow.port = port;
    let awaits_answer = port != own_port && is_tcp(&work.key);
    work.save_flow(if awaits_answer { UNANSWERED } else { UNCONFIRMED });
    port.into()
}

/// Returns a free port, or else `own_port`. The sequence depends only on the flow, so a repeated SYN or a UDP flow
/// that has lost its entry finds its port again.
#[inline(always)]
fn find_other_port(work: &mut WorkHandle, own_port: u16) -> u16 {
    const FIRST: u32 = MOVED_PORTS.start as u32;
    let holder = work.flow.holder;
    let mut port = preferred_port(own_port, holder);
    let mut random = holder ^ u32::from(own_port);
    // Opaque, or the compiler unrolls the loop.
    for _ in 0..core::hint::black_box(PORT_ATTEMPTS) {
        if work.is_port_free(port) {
            return port;
        }
        // The generator of Numerical Recipes; its high bits are the good ones.
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        port = ((FIRST + (random >> 12) % (65_536 - FIRST)) as u16).to_be();
    }
    own_port
}

/// Returns 1 if the flow at hand can have `port` in the sandbox without meeting another flow.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_port_free(port: u32) -> u32 {
    // SAFETY: the only caller is a method that has borrowed the other handle.
    let Some(mut work) = (unsafe { WorkHandle::new() }) else {
        return 0;
    };
    let port = port as u16;
    let own_port = work.key.client_port;

    work.select_claim(port);
    if find_live(&work.other_key).is_some_and(|claim| claim.get().holder != work.flow.holder) {
        return 0;
    }

    // A claim does not keep apart two flows to one destination, of which one is moved to the other's port.
    if has_moved_flows(work.key.task[3], work.key.protocol) {
        work.select_way_back(port);
        if find_live(&work.other_key).is_some_and(|way_back| way_back.get().port != own_port) {
            return 0;
        }
    }
    if port == own_port {
        return 1;
    }
    work.select_flow(port);
    u32::from(find_live(&work.other_key).is_none())
}

/// Writes all entries of the flow at hand, with a new state and the present time.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn save_flow(state: u32) -> u32 {
    // SAFETY: the only caller is a method that has borrowed the other handle.
    let Some(mut work) = (unsafe { WorkHandle::new() }) else {
        return 0;
    };
    let work = &mut *work;
    let was_open = work.flow.state == ESTABLISHED;
    let is_open = state as u16 == ESTABLISHED;
    work.flow.state = state as u16;
    work.flow.last_seen = now();
    store(&work.key, &work.flow, was_open);

    work.other = work.flow;
    if work.flow.port != work.key.client_port {
        work.select_way_back(work.flow.port);
        work.other.port = work.key.client_port;
        store(&work.other_key, &work.other, was_open);
    }

    // A flow that was not allowed to move may find another holder's claim, and leaves it alone.
    work.select_claim(work.flow.port);
    let claim = find_live(&work.other_key);
    let mut connections = 0;
    if let Some(claim) = claim {
        if claim.get().holder != work.flow.holder {
            return 0;
        }
        connections = claim.get().connections;
    }

    let of_others = connections.saturating_sub(was_open.into());
    work.other.connections = of_others.saturating_add(is_open.into());
    if of_others != 0 {
        work.other.state = ESTABLISHED;
    }
    store(&work.other_key, &work.other, connections != 0);
    0
}

/// Writes an entry to the table for its state. An established connection's entry hides its older copy in
/// [`PortTable::Recent`], which stays so that another CPU always finds one of them.
#[inline(never)]
fn store(key: &FlowKey, entry: &PortEntry, was_open: bool) {
    let is_moved = key.protocol & CLAIM == 0 && entry.port != key.client_port;
    let while_open = if is_moved { PortTable::Moved } else { PortTable::Open };
    if entry.state == ESTABLISHED {
        return port_tables::write(while_open, key, entry);
    }

    port_tables::write(recent_table(key), key, entry);
    if was_open {
        port_tables::remove(while_open, key);
    }
}

#[inline(never)]
fn remove_recent(key: &FlowKey) {
    port_tables::remove(recent_table(key), key);
}

/// The table for an entry that is not [`ESTABLISHED`].
#[inline(always)]
fn recent_table(key: &FlowKey) -> PortTable {
    if is_tcp(key) {
        PortTable::Recent
    } else {
        PortTable::Datagrams
    }
}

impl Work {
    /// Fills `flow` from the flow's destination, and returns that. Returns `None` if it belongs to no service.
    #[inline(always)]
    fn describe_new_flow(&mut self) -> Option<&'static Destination> {
        let mut key = TargetKey {
            address: self.key.task,
            port: self.key.task_port,
            protocol: u16::from(self.key.protocol as u8),
        };
        let destinations = DESTINATIONS.get(0)?;
        let found = destinations.get_ptr(&key).or_else(|| {
            key.port = 0;
            key.protocol = 0;
            destinations.get_ptr(&key)
        });
        let destination = match found {
            // SAFETY: the kernel frees a removed entry only after an RCU grace period, so it outlives this run.
            Some(found) => unsafe { &*found },
            None => find_range_of_node(&self.key.task, self.key.protocol as u8, self.key.task_port)?,
        };

        self.flow.service = destination.service;
        self.flow.state = UNCONFIRMED;
        self.flow.target = match destination.target {
            0 => self.key.task_port,
            target => target,
        };
        self.flow.holder = match destination.is_task {
            0 => hash_address(&self.key.task, self.key.task_port.into()) | 1,
            _ => TASKS,
        };
        Some(destination)
    }

    /// Sets `other_key` to the flow from another port of this client to the same peer.
    #[inline(always)]
    fn select_flow(&mut self, port: u16) {
        self.other_key = self.key;
        self.other_key.client_port = port;
    }

    #[inline(always)]
    fn select_way_back(&mut self, port: u16) {
        self.select_flow(port);
        self.other_key.protocol |= WAY_BACK;
    }

    #[inline(always)]
    fn select_claim(&mut self, port: u16) {
        self.select_flow(port);
        self.other_key.task = [self.flow.service, 0, 0, 0];
        self.other_key.task_port = self.flow.target;
        self.other_key.protocol |= CLAIM;
    }
}

#[inline(always)]
fn is_tcp(key: &FlowKey) -> bool {
    key.protocol as u8 == TCP
}

#[inline(always)]
fn find(key: &FlowKey) -> Option<Entry<PortEntry>> {
    if is_tcp(key) {
        port_tables::get(PortTable::Open, key)
            .or_else(|| find_moved(key))
            .or_else(|| port_tables::get(PortTable::Recent, key))
    } else {
        port_tables::get(PortTable::Datagrams, key)
    }
}

#[inline(always)]
fn find_moved(key: &FlowKey) -> Option<Entry<PortEntry>> {
    if has_moved_flows(key.task[3], key.protocol) {
        port_tables::get(PortTable::Moved, key)
    } else {
        None
    }
}

#[inline(always)]
fn find_live(key: &FlowKey) -> Option<Entry<PortEntry>> {
    find(key).filter(|entry| is_live(key, entry))
}

/// Whether IPVS or the backend may still know the entry's flow.
#[inline(always)]
fn is_live(key: &FlowKey, entry: Entry<PortEntry>) -> bool {
    let entry = entry.get();
    if entry.state == ESTABLISHED {
        return true;
    }

    let lifetime = idle_lifetime(key.protocol as u8, |cell| {
        TIMEOUTS.get(cell).map_or(0, |seconds| *seconds)
    });
    now().saturating_sub(entry.last_seen) <= lifetime
}
