//! The BPF maps of the DNS program, and the search for a name.
//!
//! `name_table` holds the addresses of each name by network. A *view* lists the networks that one namespace may
//! resolve, in search order. netd writes both.

use core::ptr;

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::{Array, ArrayOfMaps, HashMap, PerCpuArray},
    helpers::generated::bpf_ktime_get_ns,
    macros::btf_map,
};
use ebpf_abi::names::{MAX_NETWORKS, MAX_VIEWS, NameEntry, NameKey, ViewEntry, rank};

const NO_PREALLOC: usize = BPF_F_NO_PREALLOC as usize;

/// netd creates and enlarges the table inside (`kernel/src/bpf/table_array.rs`).
#[btf_map(name = "name_table")]
static NAMES: ArrayOfMaps<HashMap<NameKey, NameEntry, 1>, 1> = ArrayOfMaps::new();
#[btf_map(name = "views")]
static VIEWS: HashMap<u32, ViewEntry, MAX_VIEWS, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "answers")]
static ANSWERS: PerCpuArray<u64, 1> = PerCpuArray::new();
/// The key of the newest view. Only netd reads it.
#[btf_map(name = "last_view")]
static LAST_VIEW: Array<u32, 1> = Array::new();

/// When a query first found netd missing, in ns since boot; 0 while it listens.
#[btf_map(name = "absent_since")]
static ABSENT_SINCE: Array<u64, 1> = Array::new();

/// Longer than a restart or an upgrade of netd takes, in ns.
const SHORT_ABSENCE_NS: u64 = 15_000_000_000;

#[inline(always)]
fn absent_since() -> Option<&'static mut u64> {
    // SAFETY: the cell lives as long as the map. Racing CPUs write nearly the same time.
    ABSENT_SINCE.get_ptr_mut(0).map(|since| unsafe { &mut *since })
}

/// Records that netd is listening again.
#[inline(always)]
pub(crate) fn end_absence() {
    if let Some(since) = absent_since().filter(|since| **since != 0) {
        *since = 0;
    }
}

/// Records that netd is not listening, and returns whether it may still be just restarting.
#[inline(always)]
pub(crate) fn is_absence_short() -> bool {
    let Some(since) = absent_since() else { return false };
    // SAFETY: the helper takes no arguments, and has no preconditions.
    let now = unsafe { bpf_ktime_get_ns() };
    if *since == 0 {
        *since = now;
    }
    now < since.wrapping_add(SHORT_ABSENCE_NS)
}

#[inline(always)]
pub(crate) fn view(id: u32) -> Option<&'static mut ViewEntry> {
    // SAFETY: the memory stays valid for this run. Programs write only `retired`, and all the same value.
    VIEWS.get_ptr_mut(id).map(|view| unsafe { &mut *view })
}

/// Repeats a block [`MAX_NETWORKS`] times. In a loop of that length, the verifier of Linux 6.1 does not notice that
/// the branches of one round meet again, and gives up.
macro_rules! for_each_network {
    ($step:block) => {{
        const { assert!(MAX_NETWORKS == 2 * 4 * 4 * 4) };
        four_times!({ four_times!({ four_times!($step) }) });
        four_times!({ four_times!({ four_times!($step) }) });
    }};
}

macro_rules! four_times {
    ($step:block) => {{
        $step;
        $step;
        $step;
        $step;
    }};
}

/// Copies the entry with the lowest rank among the view's networks. Returns `None` if netd must answer.
#[inline(always)]
#[expect(unused_assignments, reason = "the last round sets a best rank too")]
pub(crate) fn find(view: &ViewEntry, key: &mut NameKey, entry: &mut NameEntry) -> Option<()> {
    let names = NAMES.get(0)?;
    let mut best = ptr::null::<NameEntry>();
    let mut best_rank = u8::MAX;
    let mut best_network = 0;
    let mut networks = view.networks.iter().copied();
    'search: {
        for_each_network!({
            let network = networks.next().unwrap_or(0);
            if network == 0 || best_rank == rank::SERVICE {
                break 'search;
            }
            key.network = network.into();
            if let Some(found) = names.get_ptr(&*key) {
                // The verifier follows the search once for each value that the best rank might have. The mask leaves
                // it few.
                // SAFETY: the memory stays valid for this run.
                let rank = unsafe { (*found).rank } & rank::MASK;
                if rank < best_rank {
                    best = found;
                    best_rank = rank;
                    best_network = network;
                }
            }
        });
    }

    // SAFETY: as above.
    *entry = *unsafe { best.as_ref() }?;

    // From Linux 6.1, the kernel reuses a replaced element at once. The copy may then hold another name's addresses.
    key.network = best_network.into();
    let second_lookup = core::hint::black_box(names.get_ptr(&*key)?);
    (second_lookup == best && entry.deferred == 0).then_some(())
}

#[inline(always)]
pub(crate) fn count_answer() {
    if let Some(count) = ANSWERS.get_ptr_mut(0) {
        // SAFETY: the cell is this CPU's own.
        unsafe { *count += 1 }
    }
}
