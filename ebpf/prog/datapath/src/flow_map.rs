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

#[unsafe(no_mangle)]
static LOAD_SETTINGS: LoadSettings = LoadSettings {
    flows: size::FLOWS,
    former_value: [0; FLOW_MAPS.len()],
};

/// A value on its way into each map. The zeros behind it fill the further fields of another build.
#[btf_map(name = "padded_values")]
static PADDED: PerCpuArray<[u32; MAX_FLOW_VALUE / 4], { FLOW_MAPS.len() }> = PerCpuArray::new();

/// Entries of `affinity` and of `reverse`, a power of two.
#[inline(always)]
pub(crate) fn flows() -> u32 {
    // SAFETY: a static is readable. The read is volatile, because the loader sets the value.
    unsafe { (&raw const LOAD_SETTINGS.flows).read_volatile() }
}

/// `INDEX` is the map's position in [`FLOW_MAPS`]. Inlined lookups would need more stack than the hooks can spare.
pub(crate) struct FlowMap<K: 'static, V: 'static, const SIZE: usize, const INDEX: usize> {
    pub(crate) current: &'static LruHashMap<K, V, SIZE>,
    /// Unused, unless the loader puts the former map in its place.
    pub(crate) former: &'static HashMap<K, V, 1>,
}

impl<K, V: Copy, const SIZE: usize, const INDEX: usize> FlowMap<K, V, SIZE, INDEX> {
    #[inline(never)]
    pub(crate) fn get(&self, key: &K) -> Option<&'static mut V> {
        let value = match self.current.get_ptr_mut(key) {
            Some(value) => value,
            None if Self::former_value() == 0 => return None,
            None => self.take_over(key)?,
        };
        // SAFETY: an entry of an LRU map stays readable during the run; racing writers store nearly the same.
        Some(unsafe { &mut *value })
    }

    /// `flags` are those of `bpf_map_update_elem`. Returns whether the entry was written.
    #[inline(always)]
    pub(crate) fn insert(&self, key: &K, value: &V, flags: u64) -> bool {
        let Some(padded) = Self::padded() else { return false };
        *padded = *value;
        let written = self.current.insert(key, &*padded, flags).is_ok();
        if written && Self::former_value() != 0 {
            let _ = self.former.insert(key, &*padded, 0);
        }
        written
    }

    /// Returns whether there was an entry.
    #[inline(never)]
    pub(crate) fn remove(&self, key: &K) -> bool {
        let in_former = Self::former_value() != 0 && self.former.remove(key).is_ok();
        self.current.remove(key).is_ok() || in_former
    }

    /// Copies an entry of the former map. Fields that it lacks become zeros.
    #[inline(always)]
    fn take_over(&self, key: &K) -> Option<*mut V> {
        let padded = Self::padded()?;
        let (from, to) = (
            self.former.get_ptr(key)?.cast::<u32>(),
            (&raw mut *padded).cast::<u32>(),
        );
        for word in 0..size_of::<V>() / 4 {
            // SAFETY: both values consist of words, and the read stays within the former one.
            unsafe {
                let there = word as u32 * 4 < Self::former_value();
                to.add(word)
                    .write_volatile(if there { from.add(word).read_volatile() } else { 0 });
            }
        }
        let _ = self.current.insert(key, &*padded, BPF_NOEXIST.into());
        self.current.get_ptr_mut(key)
    }

    #[inline(always)]
    fn former_value() -> u32 {
        // SAFETY: as in `flows`.
        unsafe { (&raw const LOAD_SETTINGS.former_value[INDEX]).read_volatile() }
    }

    #[inline(always)]
    fn padded() -> Option<&'static mut V> {
        const { assert!(size_of::<V>() <= MAX_FLOW_VALUE && align_of::<V>() <= 4) };
        // SAFETY: the cell belongs to this CPU and this map, and any bytes are a valid `V`.
        PADDED
            .get_ptr_mut(INDEX as u32)
            .map(|cell| unsafe { &mut *cell.cast() })
    }
}

/// Declares a [`FlowMap`] with its two maps.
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
