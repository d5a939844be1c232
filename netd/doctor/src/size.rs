//! Compares the cluster with the largest that was tested (docs/reference/operations.md, "Tested size").

use model::api::Finding;

use crate::check::Check;

/// `cargo xtask bench scale` has 4,700 simulated nodes and 100,000 endpoints. A few more make no difference.
const MARGIN_PERCENT: usize = 5;

/// A warning for each number beyond the tested one.
pub fn examine(nodes: usize, endpoints: usize) -> Vec<Finding> {
    let sizes = [("nodes", nodes, 4700), ("endpoints", endpoints, 100_000)].into_iter();
    let beyond = sizes.filter(|(_, count, tested)| count * 100 > tested * (100 + MARGIN_PERCENT));
    let warn = |(what, count, tested)| {
        Check::SIZE.warning(
            format!("the cluster has {count} {what}, and netd is tested with {tested}"),
            "plan more memory and slower starts on every node, or split the cluster",
        )
    };
    beyond.map(warn).collect()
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
