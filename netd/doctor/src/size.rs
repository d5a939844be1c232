//! Compares the cluster with the largest that was tested (docs/reference/operations.md, "Tested size").

use model::api::Finding;

use crate::check::Check;

/// The size of the simulated cluster in `cargo xtask bench scale`.
const TESTED_NODES: usize = 4700;
const TESTED_ENDPOINTS: usize = 100_000;
/// A slightly larger cluster behaves no differently, and gets no warning.
const MARGIN_PERCENT: usize = 5;

/// Returns a warning for each count that exceeds the tested one by more than the margin.
pub fn examine(nodes: usize, endpoints: usize) -> Vec<Finding> {
    let mut warnings = Vec::new();
    warnings.extend(warn_if_untested("nodes", nodes, TESTED_NODES));
    warnings.extend(warn_if_untested("endpoints", endpoints, TESTED_ENDPOINTS));
    warnings
}

fn warn_if_untested(what: &str, count: usize, tested: usize) -> Option<Finding> {
    if count * 100 <= tested * (100 + MARGIN_PERCENT) {
        return None;
    }
    Some(Check::SIZE.warning(
        format!("the cluster has {count} {what}, and netd is tested with {tested}"),
        "plan more memory and slower starts on every node, or split the cluster",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_beyond_the_tested_size_gets_a_warning() {
        assert!(examine(4705, 100_002).is_empty());
        assert_eq!(
            examine(5000, 10)[0].reason,
            "the cluster has 5000 nodes, and netd is tested with 4700"
        );
        assert_eq!(examine(5000, 200_000).len(), 2);
    }
}
