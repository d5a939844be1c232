//! A map of flows that user space can replace under load.
//!
//! User space exchanges the programs hook by hook, so two versions run side by side for a moment. The new one then
//! takes missing entries from the former map, and writes to both.

use aya_ebpf::{
    bindings::BPF_NOEXIST,
    btf_maps::{HashMap, LruHashMap, PerCpuArray},
    macros::btf_map,
};
use ebpf_abi::{
    migration::{FLOW_MAPS, LoadSettings, MAX_FLOW_VALUE},
    size,
};
use packet::map_entry::{Entries as _, Entry};

/// Defaults, which the loader overwrites in the object before it loads the programs.
#[unsafe(no_mangle)]
static LOAD_SETTINGS: LoadSettings = LoadSettings {
    flows: size::FLOWS,
    former_value: [0; FLOW_MAPS.len()],
};

/// A staging buffer for each map's values. Another build's map may have longer values; the zeros behind the
/// value then fill its further fields.
#[btf_map(name = "padded_values")]
static PADDED: PerCpuArray<[u32; MAX_FLOW_VALUE / 4], { FLOW_MAPS.len() }> = PerCpuArray::new();

/// Returns the capacity of `affinity` and of `reverse`, a power of two.
#[inline(always)]
pub(crate) fn flows() -> u32 {
    // SAFETY: a static is readable. The read is volatile, because the loader sets the value.
    unsafe { (&raw const LOAD_SETTINGS.flows).read_volatile() }
}

/// An LRU map, and the map that it replaces. `INDEX` is its position in [`FLOW_MAPS`].
pub(crate) struct FlowMap<K: 'static, V: 'static, const SIZE: usize, const INDEX: usize> {
    pub(crate) current: &'static LruHashMap<K, V, SIZE>,
    /// Unused, unless the loader puts the former map in its place.
    pub(crate) former: &'static HashMap<K, V, 1>,
}

impl<K, V: Copy, const SIZE: usize, const INDEX: usize> FlowMap<K, V, SIZE, INDEX> {
    /// Looks up a flow in the current map, and then in the former one. Inlined, it would need more stack than the
    /// hooks can spare.
    #[inline(never)]
    pub(crate) fn get(&self, key: &K) -> Option<Entry<V>> {
        match self.current.entry(key) {
            None if Self::former_value_size() != 0 => self.take_over(key),
            found => found,
        }
    }

    /// Writes an entry to both maps, and returns whether the current one took it. `flags` are those of
    /// `bpf_map_update_elem`.
    #[inline(always)]
    pub(crate) fn insert(&self, key: &K, value: &V, flags: u64) -> bool {
        // SAFETY: only this function and `take_over` borrow the buffer, and neither calls the other.
        let Some(padded_value) = (unsafe { Self::padded_value() }) else {
            return false;
        };
        *padded_value = *value;
        let written = self.current.insert(key, &*padded_value, flags).is_ok();
        if written && Self::former_value_size() != 0 {
            // Only the outgoing programs need this copy, so a failure does not fail the flow.
            let _ = self.former.insert(key, &*padded_value, 0);
        }
        written
    }

    /// Removes an entry from both maps, and returns whether either had it.
    #[inline(never)]
    pub(crate) fn remove(&self, key: &K) -> bool {
        let in_former = Self::former_value_size() != 0 && self.former.remove(key).is_ok();
        self.current.remove(key).is_ok() || in_former
    }

    /// Copies an entry of the former map. Fields that it lacks become zeros.
    #[inline(always)]
    fn take_over(&self, key: &K) -> Option<Entry<V>> {
        // SAFETY: as in `insert`.
        let padded_value = unsafe { Self::padded_value() }?;
        let from = self.former.get_ptr(key)?.cast::<u32>();
        let to = (&raw mut *padded_value).cast::<u32>();

        for word in 0..size_of::<V>() / 4 {
            // SAFETY: both values consist of words, and the read stays within the former one.
            unsafe {
                let is_in_former = word as u32 * 4 < Self::former_value_size();
                to.add(word).write_volatile(if is_in_former {
                    from.add(word).read_volatile()
                } else {
                    0
                });
            }
        }

        // This fails if another CPU has copied the entry first. The lookup then finds that copy.
        let _ = self.current.insert(key, &*padded_value, BPF_NOEXIST.into());
        self.current.entry(key)
    }

    /// Returns the size of the former map's values in bytes, or 0 if there is no former map.
    #[inline(always)]
    fn former_value_size() -> u32 {
        // SAFETY: as in `flows`.
        unsafe { (&raw const LOAD_SETTINGS.former_value[INDEX]).read_volatile() }
    }

    /// Returns this map's staging buffer.
    ///
    /// # Safety
    ///
    /// No other reference to the buffer may be in use while the result is.
    #[inline(always)]
    unsafe fn padded_value() -> Option<&'static mut V> {
        const { assert!(size_of::<V>() <= MAX_FLOW_VALUE && align_of::<V>() <= 4) };
        // SAFETY: the cell belongs to this CPU and this map, and any bytes are a valid `V`.
        PADDED
            .get_ptr_mut(INDEX as u32)
            .map(|cell| unsafe { &mut *cell.cast() })
    }
}

/// Declares a [`FlowMap`] with its two maps. After the types come the capacity, the position in
/// [`FLOW_MAPS`], and the names of the current and the former map.
macro_rules! flow_map {
    ($name:ident: $key:ty => $value:ty, $size:expr, $index:literal, $current:literal, $former:literal) => {
        pub(crate) static $name: $crate::flow_map::FlowMap<$key, $value, { $size as usize }, $index> = {
            use aya_ebpf::btf_maps::{HashMap, LruHashMap};
            #[aya_ebpf::macros::btf_map(name = $current)]
            static CURRENT: LruHashMap<$key, $value, { $size as usize }> = LruHashMap::new();
            #[aya_ebpf::macros::btf_map(name = $former)]
            static FORMER: HashMap<$key, $value, 1> = HashMap::new();
            $crate::flow_map::FlowMap {
                current: &CURRENT,
                former: &FORMER,
            }
        };
    };
}
pub(crate) use flow_map;
