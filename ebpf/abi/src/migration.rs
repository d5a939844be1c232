//! What lets flows survive while netd replaces its programs or resizes their maps.
//!
//! Old and new programs run side by side for a moment. The new ones get each replaced map as their *former*
//! map: they write flows to both, and look there for what they miss. See docs/design/ebpf-maps.md,
//! "Replacement".

/// The maps whose entries one hook writes and another reads. Each has a twin `former_<name>` in the object.
pub const FLOW_MAPS: [&str; 5] = ["affinity", "reverse", "forward", "fragments", "sticky"];

/// No build may have a larger value in one of [`FLOW_MAPS`], in bytes.
pub const MAX_FLOW_VALUE: usize = 128;

/// The constant `LOAD_SETTINGS`, which the loader sets in the object. The verifier knows its value, and drops
/// the code that it rules out.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LoadSettings {
    /// Entries of `affinity`, a power of two.
    pub flows: u32,
    /// For each of [`FLOW_MAPS`]: bytes of a value in its former map, or 0 if it has none.
    pub former_value: [u32; FLOW_MAPS.len()],
}

const _: () = assert!(size_of::<LoadSettings>() == 24);
