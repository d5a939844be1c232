//! Says whether a write may take anything away.

/// How much of the wanted state a write brings about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// The kernel ends up with exactly the wanted objects.
    All,
    /// Missing objects are added, and none is removed or replaced. That suits a caller whose view of the cluster may be
    /// older than the kernel's state.
    Additions,
}
