//! Tracks the flows from outside: the node at which each one entered, and the client port that the task sees.
//!
//! A flow starts in the table `Transient`. Once the task has answered and the client goes on, it is
//! *established*, and moves to `Streams` (TCP) or `Datagrams`. A closed connection moves back. If a flow
//! through another *ingress node* has the same addresses and ports, the later one gets another client port,
//! which `rewritten` remembers.

use aya_ebpf::{bindings::BPF_NOEXIST, btf_maps::lpm_trie::Key};
use ebpf_abi::{
    ipvs::{FlowTable, TargetKey, TargetRangeKey},
    multicast::is_ipv4,
    port_ranges::PortBlock,
};
use packet::{
    ACK, FIN, RST, SYN, TCP, field,
    map_entry::{Entries as _, Entry},
};

use crate::{
    client_checks,
    clock::now,
    maps::{self, Flow, FlowKey, NEW_KEY, REWRITTEN, TARGET_RANGES, flow_table, read_value, remove_from},
    port_claims,
};

pub(crate) use ebpf_abi::ipvs::HERE;

/// Rewritten ports lie below Linux's ephemeral range, so that they take no port from the client's later flows.
const FIRST_PORT: u32 = 1024;
const PORT_COUNT: u32 = 32_768 - FIRST_PORT;
const PORT_ATTEMPTS: u32 = 16;
/// Seconds for which a TCP connection that is not established keeps its port. The task's TIME-WAIT lasts 60.
const TRANSIENT_TCP_S: u32 = 64;
/// Seconds after which an idle flow yields its port to one that has passed no published port, such as a gateway's.
const DEFAULT_TCP_IDLE_S: u32 = 7440;

/// The result of tracking a client's packet.
pub(crate) enum Admission {
    /// The key now has the port that the task sees.
    Tracked,
    /// No published port leads to the destination.
    NoTarget,
    /// Other flows hold every port that was tried.
    NoPort,
    /// The allow list lacks the client, which a stopped node has brought.
    Excluded,
}

#[inline(always)]
fn is_tcp(key: &FlowKey) -> bool {
    key.protocol == u32::from(TCP)
}

/// The table that has the flow once it is established.
#[inline(always)]
fn established_table(key: &FlowKey) -> FlowTable {
    if is_tcp(key) {
        FlowTable::Streams
    } else {
        FlowTable::Datagrams
    }
}

#[inline(never)]
fn find_in(table: FlowTable, key: &FlowKey) -> Option<Entry<Flow>> {
    flow_table(table).entry(key)
}

/// The result of a lookup. An `Option` of a pair would leave a register undefined, and the verifier refuses its spill.
pub(crate) struct Lookup {
    pub(crate) flow: Option<Entry<Flow>>,
    established: bool,
}

/// Where a reply goes. It is no `Option` for the same reason.
#[derive(Default)]
pub(crate) struct ReturnPath {
    pub(crate) is_known: bool,
    pub(crate) ingress: u32,
    /// The port that the client uses.
    pub(crate) client_port: u16,
}

impl Lookup {
    /// Whether a flow was found, and has this ingress node and original client port.
    #[inline(always)]
    fn is_flow_of(&self, ingress: u32, client_port: u16) -> bool {
        matches!(&self.flow, Some(flow) if flow.get().ingress == ingress && flow.get().client_port == client_port)
    }

    #[inline(always)]
    pub(crate) fn return_path(&self) -> ReturnPath {
        let Some(flow) = &self.flow else {
            return ReturnPath::default();
        };
        ReturnPath {
            is_known: true,
            ingress: flow.get().ingress,
            client_port: flow.get().client_port,
        }
    }
}

/// Looks a flow up among the established and the transient ones.
#[inline(always)]
pub(crate) fn find(key: &FlowKey) -> Lookup {
    let (flow, established) = if let Some(flow) = find_in(established_table(key), key) {
        (Some(flow), true)
    } else if let Some(flow) = find_in(FlowTable::Transient, key) {
        (Some(flow), false)
    } else {
        // Another CPU may have moved the flow between the two lookups.
        (find_in(established_table(key), key), true)
    };
    Lookup { flow, established }
}

#[inline(always)]
fn rewritten_key(key: &FlowKey, ingress: u32, client_port: u16) -> FlowKey {
    FlowKey {
        client_port,
        protocol: key.protocol | ingress << 8,
        ..*key
    }
}

/// Finds the flow that entered through `ingress` with the key's port. Leaves in the key the port that the task sees.
#[inline(always)]
pub(crate) fn find_by_ingress(key: &mut FlowKey, ingress: u32) -> Lookup {
    let original_port = key.client_port;
    let found = find(key);
    if found.is_flow_of(ingress, original_port) {
        return found;
    }

    if let Some(port) = read_value(REWRITTEN.get_ptr(&rewritten_key(key, ingress, original_port))) {
        key.client_port = port as u16;
        let found = find(key);
        if found.is_flow_of(ingress, original_port) {
            return found;
        }
        key.client_port = original_port;
    }
    Lookup {
        flow: None,
        established: false,
    }
}

/// Tracks a client's packet.
#[inline(always)]
pub(crate) fn track_request(key: &mut FlowKey, ingress: u32, tcp_flags: u8) -> Admission {
    let Lookup { flow, established } = find_by_ingress(key, ingress);
    // A TCP segment without SYN opens nothing, and may belong to an old connection whose entry was evicted.
    let opens_flow = if is_tcp(key) {
        tcp_flags & (SYN | ACK) == SYN
    } else {
        flow.is_none()
    };
    if opens_flow && client_checks::refuses(key, ingress) {
        return Admission::Excluded;
    }

    let Some(flow) = flow else {
        return match idle_timeout(key, ingress) {
            Some(idle_s) => claim_port(key, ingress, idle_s),
            None => Admission::NoTarget,
        };
    };

    if tcp_flags & SYN != 0 {
        if idle_timeout(key, ingress).is_none() {
            return Admission::NoTarget;
        }
        field!(flow.answered).set(0);
        field!(flow.client_closed).set(0);
        field!(flow.task_closed).set(0);
    }

    field!(flow.last_seen).set(now());
    if tcp_flags & (FIN | RST) != 0 {
        field!(flow.client_closed).set(1);
        close(key, flow, established, tcp_flags);
    } else if !established && flow.get().answered != 0 && flow.get().client_closed & flow.get().task_closed == 0 {
        // The client goes on after an answer, so the flow is established.
        if flow_table(established_table(key)).insert(key, &flow.get(), 0) {
            remove_from(FlowTable::Transient, key);
        }
    }
    Admission::Tracked
}

/// Tracks a task's packet.
#[inline(always)]
pub(crate) fn track_reply(key: &FlowKey, tcp_flags: u8) -> ReturnPath {
    let found = find(key);
    let return_path = found.return_path();
    let Some(flow) = found.flow else { return return_path };

    // The task opens a connection of its own, with the ports of a former client. If that client had this node's
    // address, the SYN is for a published port, and as a reply it would miss IPVS.
    if return_path.ingress == HERE && tcp_flags & (SYN | ACK) == SYN {
        remove_from(established_table(key), key);
        remove_from(FlowTable::Transient, key);
        return ReturnPath::default();
    }

    field!(flow.last_seen).set(now());
    field!(flow.answered).set(1);
    if tcp_flags & (FIN | RST) != 0 {
        field!(flow.task_closed).set(1);
        close(key, flow, found.established, tcp_flags);
    }
    return_path
}

/// Moves a connection that both sides have closed, or one has reset, to the transient flows.
#[inline(always)]
fn close(key: &FlowKey, flow: Entry<Flow>, established: bool, tcp_flags: u8) {
    if tcp_flags & RST != 0 {
        field!(flow.client_closed).set(1);
        field!(flow.task_closed).set(1);
    }
    let copy = flow.get();
    let is_closed = copy.client_closed & copy.task_closed != 0;
    if established && is_closed && flow_table(FlowTable::Transient).insert(key, &copy, 0) {
        remove_from(FlowTable::Streams, key);
    }
}

/// Returns the idle timeout of the key's task and port in seconds, or `None` if no published port, no route of the
/// HTTPS proxy and no gateway of node `ingress` leads there, and it is no connection with the host.
#[inline(always)]
fn idle_timeout(key: &FlowKey, ingress: u32) -> Option<u32> {
    let mut target = TargetKey {
        address: key.task,
        port: key.task_port,
        protocol: key.protocol as u16,
    };
    if let Some(seconds) = maps::target(&target) {
        return Some(seconds);
    }

    let port = PortBlock::single(key.protocol as u8, key.task_port);
    let mut range = TargetRangeKey::new(&key.task, port);
    if let Some(seconds) = TARGET_RANGES.get(&Key::new(range.prefix_len, range.data)) {
        return Some(*seconds);
    }

    // A port in host mode is closed to other nodes. Its flows are tracked all the same, or their replies would take
    // the task's way out.
    if ingress == HERE {
        range = TargetRangeKey::for_this_node(&key.task, port);
        if let Some(seconds) = TARGET_RANGES.get(&Key::new(range.prefix_len, range.data)) {
            return Some(*seconds);
        }

        // The host's own port in a connection with a task may be published later. The task's segments must still reach
        // the host then, so all connections with a node's address are tracked, whichever end has opened them.
        if is_tcp(key) && port_claims::is_watched(key.client[3]) {
            return Some(DEFAULT_TCP_IDLE_S);
        }
    }

    // A routed port admits only the proxy's network. Otherwise the programs on every IPVS host would reach it.
    if is_ipv4(&key.task) {
        range = TargetRangeKey::for_clients(key.task[3], port, key.client[3], u32::BITS);
        if let Some(seconds) = TARGET_RANGES.get(&Key::new(range.prefix_len, range.data)) {
            return Some(*seconds);
        }
    }

    if crate::gateway::admits_balanced_flow(key, ingress) {
        return Some(DEFAULT_TCP_IDLE_S);
    }

    // Until netd has written all targets, every port is admitted.
    target = TargetKey::COMPLETE;
    maps::target(&target).is_none().then_some(u32::MAX)
}

/// Enters a new flow under the client's own port, or under another one if that is taken.
#[inline(always)]
fn claim_port(key: &mut FlowKey, ingress: u32, idle_s: u32) -> Admission {
    let original_port = key.client_port;
    let Some(shared) = NEW_KEY.entry(0) else {
        return Admission::NoPort;
    };
    shared.set(*key);

    // The sequence depends only on the flow. So it finds its port again if `rewritten` has evicted it.
    let mut random = ingress << 16 ^ u32::from(original_port);
    // Opaque, or the compiler unrolls the loop.
    for _ in 0..=core::hint::black_box(PORT_ATTEMPTS) {
        if take_port(key.client_port.into(), ingress, original_port.into(), idle_s) != 0 {
            if key.client_port != original_port {
                let _ = REWRITTEN.insert(
                    &rewritten_key(key, ingress, original_port),
                    u32::from(key.client_port),
                    0,
                );
            }
            return Admission::Tracked;
        }

        // The generator of Numerical Recipes; its high bits are the good ones.
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        key.client_port = ((FIRST_PORT + (random >> 12) % PORT_COUNT) as u16).to_be();
    }
    Admission::NoPort
}

/// Returns 1 if the flow in [`NEW_KEY`] now holds `port`. A global function, so that the verifier follows it only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn take_port(port: u32, ingress: u32, client_port: u32, idle_s: u32) -> u32 {
    let Some(key) = NEW_KEY.get_ptr_mut(0) else { return 0 };
    // SAFETY: the cell is this CPU's own, and the caller does not touch it during the call.
    let key = unsafe { &mut *key };
    key.client_port = port as u16;
    let new = Flow {
        ingress,
        last_seen: now(),
        client_port: client_port as u16,
        answered: 0,
        client_closed: 0,
        task_closed: 0,
        padding: [0; 3],
    };
    try_take_key(key, &new, idle_s).into()
}

/// Enters `new` under `key`, in place of a flow that has timed out. Returns false if a live flow holds the
/// key.
#[inline(always)]
fn try_take_key(key: &FlowKey, new: &Flow, idle_s: u32) -> bool {
    let found = find(key);
    if found.is_flow_of(new.ingress, new.client_port) {
        return true;
    }

    if let Lookup {
        flow: Some(holder),
        established,
    } = found
    {
        let limit = if is_tcp(key) && !established {
            TRANSIENT_TCP_S
        } else {
            idle_s
        };
        if new.last_seen.saturating_sub(holder.get().last_seen) <= limit {
            return false;
        }
        if established {
            remove_from(established_table(key), key);
        } else {
            remove_from(FlowTable::Transient, key);
        }
    }

    // Another CPU may have entered the same flow meanwhile.
    flow_table(FlowTable::Transient).insert(key, new, BPF_NOEXIST.into())
        || find(key).is_flow_of(new.ingress, new.client_port)
}
