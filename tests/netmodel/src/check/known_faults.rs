//! The mismatches that do not fail a run. Each is a fault of netd that the manual names, and stays counted in the
//! totals. Delete its entry here when it is mended.

/// `policy check` calls a connection denied, although the client reaches the server by a published port of another
/// node. See "Published ports" in docs/reference/policy.md.
pub(super) const POLICY_CHECK_MISSES_PUBLISHED_PORTS: &str = "policy check ignores the way through a published port";
