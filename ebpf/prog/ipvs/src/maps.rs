//! The BPF maps of the flow program, which returns replies through the node at which their flow entered.
//!
//! All networks of a node share the maps, since their addresses never overlap. A *target* is a task's port to
//! which a published port leads, and a *member* is a node of the cluster.
//!
//! The tables inside arrays of maps are created and enlarged by netd (`kernel/src/bpf/table_array.rs`).

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::{Array, ArrayOfMaps, HashMap, LpmTrie, LruHashMap, PerCpuArray},
    macros::btf_map,
};
use ebpf_abi::{
    Mac,
    ipvs::{CRC_FACTORS, FlowTable, MAX_SHORTCUTS, MAX_TARGETS, ShortcutTask, TargetKey},
};

use crate::lru_table::{TableArray, TableHandle};

pub(crate) use ebpf_abi::ipvs::{Flow, FlowKey};

#[repr(C)]
pub(crate) struct FragmentKey {
    pub(crate) source: [u32; 4],
    pub(crate) destination: [u32; 4],
    pub(crate) id: u32,
}

/// Idle timeout of each target's flows, in seconds.
#[btf_map(name = "target_table")]
static TARGETS: ArrayOfMaps<HashMap<TargetKey, u32, 1>, 1> = ArrayOfMaps::new();

/// The same for ranges of ports, for ports in host mode, and for the ports that only the HTTPS proxy may reach.
#[btf_map(name = "target_ranges")]
pub(crate) static TARGET_RANGES: LpmTrie<[u32; 5], u32, MAX_TARGETS, { BPF_F_NO_PREALLOC as usize }> = LpmTrie::new();
#[btf_map(name = "flow_tables")]
static FLOW_TABLES: TableArray<Flow, { FlowTable::CELLS }> = TableArray::new();
/// The port that the task sees, by the client's own port and the ingress node.
#[btf_map(name = "rewritten")]
pub(crate) static REWRITTEN: LruHashMap<FlowKey, u32, 16_384> = LruHashMap::new();
/// The ingress node of a fragmented reply.
#[btf_map(name = "fragments")]
static FRAGMENTS: LruHashMap<FragmentKey, u32, 4096> = LruHashMap::new();
/// The key of a new flow. Before Linux 5.12, a global function takes no pointer.
#[btf_map(name = "new_key")]
pub(crate) static NEW_KEY: PerCpuArray<FlowKey, 1> = PerCpuArray::new();
/// Cell n holds x^(32n), modulo the polynomial of CRC32c.
#[btf_map(name = "crc_factors")]
pub(crate) static FACTORS: Array<u32, CRC_FACTORS> = Array::new();
#[btf_map(name = "task_table")]
static TASKS: ArrayOfMaps<HashMap<[u32; 4], ShortcutTask, 1>, 1> = ArrayOfMaps::new();
/// The MAC of each other member, in the cell of its id modulo the size.
#[btf_map(name = "members")]
static MEMBERS: Array<Mac, MAX_SHORTCUTS> = Array::new();

#[inline(always)]
pub(crate) fn flow_table(table: FlowTable) -> TableHandle<Flow, { FlowTable::CELLS }> {
    TableHandle {
        array: &FLOW_TABLES,
        cell: table.cell(),
    }
}

#[inline(never)]
pub(crate) fn remove_from(table: FlowTable, key: &FlowKey) {
    flow_table(table).remove(key);
}

/// Returns the idle timeout of a target's flows, in seconds.
#[inline(always)]
pub(crate) fn target(key: &TargetKey) -> Option<u32> {
    read_value(TARGETS.get(0)?.get_ptr(key))
}

/// Returns the local task with this address.
#[inline(always)]
pub(crate) fn task(address: &[u32; 4]) -> Option<&'static ShortcutTask> {
    // SAFETY: the memory of a map's value stays valid for this run.
    TASKS.get(0)?.get_ptr(address).map(|task| unsafe { &*task })
}

/// Returns the MAC of the member `id`, or `None` if its cell is empty or holds another member.
#[inline(always)]
pub(crate) fn member(id: u32) -> Option<&'static Mac> {
    MEMBERS
        .get(id % MAX_SHORTCUTS as u32)
        .filter(|mac| mac[0] != 0 && node_id(mac) == id)
}

/// The low 24 bits of a node's id, with which its MAC ends.
#[inline(always)]
pub(crate) fn node_id(mac: &Mac) -> u32 {
    u32::from(u16::from_be(mac[1]) & 0xff) << 16 | u32::from(u16::from_be(mac[2]))
}

/// Copies the result of a lookup. `value` must come from a map's `get_ptr` in this run of the program.
#[inline(always)]
pub(crate) fn read_value(value: Option<*const u32>) -> Option<u32> {
    // SAFETY: the memory of a map's value stays valid for this run.
    value.map(|value| unsafe { *value })
}

/// Returns the ingress node that was recorded at a reply's first fragment.
#[inline(always)]
pub(crate) fn fragment(key: &FragmentKey) -> Option<u32> {
    read_value(FRAGMENTS.get_ptr(key))
}

/// Records the ingress node of a fragmented reply. With `None`, forgets an earlier packet that had the same
/// id.
#[inline(always)]
pub(crate) fn set_fragment(key: &FragmentKey, ingress: Option<u32>) {
    // A removal usually finds no entry. After a failed insertion, later fragments count as an unknown flow's.
    let _ = match ingress {
        Some(ingress) => FRAGMENTS.insert(key, ingress, 0),
        None => FRAGMENTS.remove(key),
    };
}
