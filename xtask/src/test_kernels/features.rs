//! Features that some lanes' kernels lack, and the tests that need them.

use std::collections::BTreeMap;

/// Something that a kernel may lack.
pub(super) struct Feature {
    name: &'static str,
    /// Parts of the full names, `suite::test`, of the tests that need it.
    tests: &'static [&'static str],
}

pub(super) const TABLE_OWNERS: Feature = Feature {
    name: "owners of nf_tables tables (Linux 5.12)",
    tests: &["firewall::tests::nft::a_chain_that_takes_no_rule_is_named_with_its_cure"],
};
pub(super) const REDIRECT_ABOVE_MTU: Feature = Feature {
    name: "bpf_redirect_peer for packets above the task's MTU (Linux 5.12)",
    tests: &[
        "bpf::tests::flows::every_way_carries_fragments",
        "bpf::tests::sctp::messages_above_the_mtu_reach_another_target_port",
    ],
};
pub(super) const ENCAP_L2_ETH: Feature = Feature {
    name: "BPF_F_ADJ_ROOM_ENCAP_L2_ETH (Linux 5.13)",
    tests: &[
        "bpf::tests::tunnel::congestion_marks_go_along",
        "bpf::tests::tunnel::there_and_out_again",
        "bpf::tests::tunnel::what_the_wire_cannot_take_goes_by_the_device",
        "bpf::tests::tunnel::wraps_a_packet_for_the_wire",
    ],
};
pub(super) const NF_TABLES: Feature = Feature {
    name: "nf_tables for IPv4 and IPv6",
    tests: &["firewall::tests::nft::"],
};
pub(super) const UNALIGNED_PACKET_ACCESS: Feature = Feature {
    name: "unaligned packet access, for the eBPF data path",
    tests: &[
        "two_datapaths::",
        "datapath_switch::",
        "map_sizes::",
        crate::suite::BOTH_DATA_PATHS,
    ],
};

/// Selects the tests that a kernel can run, and remembers the others.
pub(super) struct Sieve {
    lacking: &'static [Feature],
    /// The tests left out, by the name of the feature that they need.
    left_out: BTreeMap<&'static str, Vec<String>>,
}

impl Sieve {
    pub(super) fn new(lacking: &'static [Feature]) -> Sieve {
        Sieve {
            lacking,
            left_out: BTreeMap::new(),
        }
    }

    /// Whether the kernel can run the test of this full name.
    pub(super) fn admits(&mut self, test: &str) -> bool {
        let needed = |feature: &&Feature| feature.tests.iter().any(|part| test.contains(part));
        let Some(feature) = self.lacking.iter().find(needed) else {
            return true;
        };
        let tests = self.left_out.entry(feature.name).or_default();
        if !tests.iter().any(|known| known == test) {
            tests.push(test.to_owned());
        }
        false
    }

    /// Lines that name each test left out, below its reason.
    pub(super) fn reasons(&self) -> String {
        let mut text = String::new();
        for (feature, tests) in &self.left_out {
            text += &format!("... left out, because this kernel lacks {feature}:\n");
            for test in tests {
                text += &format!("      {test}\n");
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_is_left_out_only_where_its_feature_is_lacking() {
        let test = "kernel::bpf::tests::tunnel::there_and_out_again";
        let mut newer = Sieve::new(&[NF_TABLES]);
        assert!(newer.admits(test));
        assert_eq!(newer.reasons(), "");

        let mut older = Sieve::new(&[TABLE_OWNERS, ENCAP_L2_ETH]);
        assert!(!older.admits(test));
        assert!(!older.admits(test));
        assert!(older.admits("kernel::bpf::tests::tunnel::takes_what_a_member_sent"));
        assert_eq!(
            older.reasons(),
            format!(
                "... left out, because this kernel lacks BPF_F_ADJ_ROOM_ENCAP_L2_ETH (Linux 5.13):\n      {test}\n"
            )
        );
    }
}
