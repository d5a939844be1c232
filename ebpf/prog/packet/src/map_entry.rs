//! Changes the values of BPF maps in place, without `&mut`.
//!
//! Two lookups of one key return the same memory, and other CPUs and netd write it too. So no program may claim a
//! value for itself. An [`Entry`] is a [`Cell`] instead: `get` copies the value, and [`field!`](crate::field) selects
//! one field to write. The compiler loads only the fields of a copy that the code uses.
//!
//! Nothing orders the accesses of different CPUs. Each value must therefore consist of integers, and its users must
//! tolerate a lost update.

use core::{
    cell::Cell,
    intrinsics::{AtomicOrdering, atomic_xadd},
};

use aya_ebpf::btf_maps::{Array, HashMap, LruHashMap, PerCpuArray};

/// A value in a map. It stays valid until the program returns, even if its key is removed meanwhile.
pub type Entry<V> = &'static Cell<V>;

/// A map whose values a program can change in place.
pub trait Entries<Key, V> {
    fn entry(&self, key: Key) -> Option<Entry<V>>;
}

macro_rules! impl_entries {
    ($map:ident<$($parameter:ident),*>, $key:ty) => {
        impl<$($parameter),*, const SIZE: usize, const FLAGS: usize> Entries<$key, V>
            for $map<$($parameter),*, SIZE, FLAGS>
        {
            #[inline(always)]
            fn entry(&self, key: $key) -> Option<Entry<V>> {
                // SAFETY: the kernel frees a map's value only after an RCU grace period, so it outlives this run.
                // `Cell<V>` has the layout of `V`.
                self.get_ptr_mut(key).map(|value| unsafe { &*value.cast::<Cell<V>>() })
            }
        }
    };
}

impl_entries!(HashMap<K, V>, &K);
impl_entries!(LruHashMap<K, V>, &K);
impl_entries!(Array<V>, u32);
impl_entries!(PerCpuArray<V>, u32);

/// Turns a `&Cell` of a struct into a `&Cell` of one of its fields: `field!(flow.last_seen).set(now)`.
#[macro_export]
macro_rules! field {
    ($cell:ident.$field:ident) => {{
        let whole: &::core::cell::Cell<_> = $cell;
        // SAFETY: the pointer is that of a field of the cell's value.
        unsafe { $crate::map_entry::project(whole, &raw mut (*whole.as_ptr()).$field) }
    }};
}

/// The implementation of [`field!`](crate::field), which ties the field's lifetime to that of the whole.
///
/// # Safety
///
/// `field` must point to an aligned field of the struct in `whole`.
#[doc(hidden)]
#[inline(always)]
pub unsafe fn project<T, F>(_whole: &Cell<T>, field: *mut F) -> &Cell<F> {
    // SAFETY: the caller's promise. A struct's fields stay in place when the whole is overwritten.
    unsafe { &*field.cast::<Cell<F>>() }
}

/// Adds to a sum without losing another CPU's addition. The target has no `AtomicU64::fetch_add`.
#[inline(always)]
pub fn add_atomically(sum: &Cell<u64>, amount: u64) {
    // SAFETY: a cell is writable.
    unsafe { atomic_xadd::<u64, u64, { AtomicOrdering::Relaxed }>(sum.as_ptr(), amount) };
}
