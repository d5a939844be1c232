//! The maps for multicast. Each data path's object has its own, and [`ebpf_abi::multicast`] defines their layouts.

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::{Array, HashMap, LpmTrie, PerCpuArray, lpm_trie::Key},
    macros::btf_map,
};
use ebpf_abi::{
    Addr, Mac,
    multicast::{
        GroupNetwork, MAX_MEMBERS, MAX_NETWORKS, MAX_OWNERS, Receiver, ReceiverKey, Sender, counter, resolve_link_local,
    },
};
use packet::{
    Headers,
    map_entry::{Entries as _, add_atomically},
};

const NO_PREALLOC: usize = BPF_F_NO_PREALLOC as usize;
const ADDRESS_BITS: u32 = 128;

/// `struct bpf_tunnel_key`.
#[repr(C)]
pub(crate) struct TunnelKey {
    pub(crate) vni: u32,
    pub(crate) remote: Addr,
    pub(crate) traffic_class: u8,
    pub(crate) ttl: u8,
    unused: [u16; 3],
    /// Linux knows this field from 6.0 on.
    pub(crate) local: Addr,
}

/// The packet at hand, and the progress of its copies.
#[repr(C)]
pub(crate) struct Job {
    /// The outermost IP header, also for an ICMP error.
    pub(crate) headers: Headers,
    /// The ports, or the type and code of ICMP.
    pub(crate) transport: [u8; 4],
    /// The destination and the source: first as they arrived, then those of the next copy.
    pub(crate) macs: [Mac; 2],
    /// The destination MAC of the copies for endpoints, if `is_to_group`.
    pub(crate) group_mac: Mac,
    pub(crate) is_to_group: u16,
    pub(crate) network: GroupNetwork,
    pub(crate) sender: ReceiverKey,
    pub(crate) next: ReceiverKey,
    pub(crate) key: TunnelKey,
    pub(crate) key_flags: u32,
    /// Room for a `struct bpf_fib_lookup`.
    pub(crate) route_query: [u32; 16],
    owner_query: Key<[u32; 4]>,
}

/// A copy reaches the next ingress hook through a queue, so no second packet needs this while the first is copied.
#[btf_map(name = "group_job")]
static JOB: PerCpuArray<Job, 1> = PerCpuArray::new();

/// The networks in which this node has an endpoint.
#[btf_map(name = "group_networks")]
pub(crate) static NETWORKS: HashMap<u32, GroupNetwork, MAX_NETWORKS, NO_PREALLOC> = HashMap::new();

#[btf_map(name = "group_receivers")]
pub(crate) static RECEIVERS: HashMap<ReceiverKey, Receiver, MAX_MEMBERS, NO_PREALLOC> = HashMap::new();

/// Who holds each address of those networks. The key needs no VNI, since subnets never overlap.
#[btf_map(name = "group_owners")]
static OWNERS: LpmTrie<[u32; 4], ReceiverKey, MAX_OWNERS, NO_PREALLOC> = LpmTrie::new();

#[btf_map(name = "group_senders")]
pub(crate) static SENDERS: HashMap<ReceiverKey, Sender, MAX_MEMBERS, NO_PREALLOC> = HashMap::new();

#[btf_map(name = "group_counters")]
static COUNTERS: Array<u64, { counter::NAMES.len() }> = Array::new();

impl Job {
    /// Finds the endpoint or node that holds an address, which may be an endpoint's link-local one.
    #[inline(always)]
    pub(crate) fn find_owner(&mut self, address: [u32; 4]) -> Option<&'static ReceiverKey> {
        self.owner_query = Key::new(ADDRESS_BITS, resolve_link_local(&address));
        OWNERS.get(&self.owner_query)
    }
}

/// This CPU's job. Each function that changes it looks it up by itself, so callers hold only a pointer meanwhile.
#[inline(always)]
pub(crate) fn job_pointer() -> Option<*mut Job> {
    JOB.get_ptr_mut(0)
}

/// Borrows this CPU's job.
///
/// # Safety
///
/// While the reference lives, the caller must call nothing that borrows the job too.
#[inline(always)]
pub(crate) unsafe fn borrow_job() -> Option<&'static mut Job> {
    // SAFETY: no other CPU uses the cell, and the caller's promise covers this one.
    job_pointer().map(|job| unsafe { &mut *job })
}

#[inline(always)]
pub(crate) fn count(cell: u32) {
    if let Some(sum) = COUNTERS.entry(cell) {
        add_atomically(sum, 1);
    }
}
