//! What some tests need of their machine, and the selection of those that can run.
//!
//! A test that lacks something fails. It never returns early, which would count as a pass. So a run leaves such a test
//! out beforehand, and prints its name with the reason.

mod this_machine;

use std::collections::BTreeMap;

use crate::suite::Suite;

pub(crate) use this_machine::runnable_here;

/// Something that a kernel, an engine or a kind of run may lack.
#[derive(Clone, Copy)]
pub(crate) struct Feature {
    name: &'static str,
    /// Parts of the full names, `suite::test`, of the tests that need it.
    tests: &'static [&'static str],
}

pub(crate) const TABLE_OWNERS: Feature = Feature {
    name: "owners of nf_tables tables (Linux 5.12)",
    tests: &["firewall::tests::nft::a_chain_that_takes_no_rule_is_named_with_its_cure"],
};
pub(crate) const REDIRECT_ABOVE_MTU: Feature = Feature {
    name: "bpf_redirect_peer for packets above the task's MTU (Linux 5.12)",
    tests: &[
        "bpf::tests::flows::every_way_carries_fragments",
        "bpf::tests::sctp::messages_above_the_mtu_reach_another_target_port",
    ],
};
pub(crate) const ENCAP_L2_ETH: Feature = Feature {
    name: "BPF_F_ADJ_ROOM_ENCAP_L2_ETH (Linux 5.13)",
    tests: &[
        "bpf::tests::tunnel::congestion_marks_go_along",
        "bpf::tests::tunnel::there_and_out_again",
        "bpf::tests::tunnel::what_the_wire_cannot_take_goes_by_the_device",
        "bpf::tests::tunnel::wraps_a_packet_for_the_wire",
    ],
};
pub(crate) const NF_TABLES: Feature = Feature {
    name: "nf_tables for IPv4 and IPv6",
    tests: &[
        "firewall::tests::nft::",
        "forwarding_rules::",
        "foreign_rules::a_firewalld_that_owns_its_table_is_no_obstacle",
        "foreign_rules::a_rule_for_one_family_admits_no_client_of_the_other",
        "foreign_rules::allow_lists_and_rules_before_routing_guard_ports_too",
        "traffic::a_published_port_comes_before_newer_nat_rules_of_docker",
        "routed::one_shape_follows_the_other_and_leaves_nothing_behind",
        "host_traffic::a_foreign_chain_admits_tasks_and_not_the_uplink",
    ],
};
pub(crate) const NETNS_COOKIES: Feature = Feature {
    name: "SO_NETNS_COOKIE (Linux 5.14)",
    tests: &["bpf::socket_events::tests::the_verifier_takes_the_programs"],
};
pub(crate) const UNALIGNED_PACKET_ACCESS: Feature = Feature {
    name: "unaligned packet access, for the eBPF data path",
    tests: &[
        "two_datapaths::",
        "datapath_switch::",
        "map_sizes::",
        crate::suite::BOTH_DATA_PATHS,
    ],
};
pub(crate) const EBPF_NODES: Feature = Feature {
    name: "nodes on the eBPF data path",
    tests: &["bypassed_rules::a_bypassed_rule_is_shown_with_its_replacement"],
};
pub(crate) const IPVS_NODES: Feature = Feature {
    name: "nodes on the IPVS data path",
    tests: &["ipvs::servers_are_to_be_seen_and_what_others_do_is_mended"],
};
pub(crate) const KERNEL_WITHOUT_IPVS: Feature = Feature {
    name: "a kernel without IPVS",
    tests: &[
        "broken_labs::a_missing_module_is_named",
        "ipvs::a_kernel_without_ipvs_is_refused_by_name",
    ],
};
pub(crate) const COMPARABLE_MAPS: Feature = Feature {
    name: "an exact count of BPF maps' memory (Linux 6.4), and at most 16 CPUs, beyond which maps start larger",
    tests: &["costs::idle_maps_have_their_recorded_size"],
};
const SCTP: Feature = Feature {
    name: "SCTP in the kernel",
    tests: &["bpf::tests::sctp::", "policy::the_rules_hold_for_sctp"],
};
const STACKED_DEVICES: Feature = Feature {
    name: "devices of the types wireguard, vlan and bond",
    tests: &["real_packets::devices::real_packets_cross_wireguard_vlan_and_bond_devices"],
};
const SMALL_PATH_MTUS: Feature = Feature {
    name: "IPv4 path MTUs below 1280, which this kernel ignores",
    tests: &["ipv6_clients::large_replies_pass_the_narrowest_path"],
};
const CDI: Feature = Feature {
    name: "CDI, which Docker 20.10 does not have",
    tests: &["docker_devices::a_cdi_file_"],
};
const ALL_CAPABILITIES: Feature = Feature {
    name: "a root with all capabilities, which Docker 20.10 needs for --privileged",
    tests: &["docker_devices::a_privileged_task_comes_and_goes"],
};
const FIXTURE_REQUEST: Feature = Feature {
    name: "the request to write a fixture",
    tests: &["addresses::upgrade::write", "stored_formats::write::write"],
};

/// Selects the tests that a run can execute, and remembers the others.
pub(crate) struct Sieve {
    lacking: Vec<Feature>,
    /// The tests left out, by the name of the feature that they need.
    left_out: BTreeMap<&'static str, Vec<String>>,
}

impl Sieve {
    pub(crate) fn new(lacking: &[Feature]) -> Sieve {
        Sieve {
            lacking: lacking.to_vec(),
            left_out: BTreeMap::new(),
        }
    }

    /// Whether the test of this full name can run.
    pub(crate) fn admits(&mut self, test: &str) -> bool {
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

    /// Returns `suite` without the tests that cannot run, or `None` if no test remains.
    ///
    /// Tests that the run ignores anyway stay, so that they are counted as ignored.
    fn select(&mut self, suite: &Suite) -> Option<Suite> {
        let mut ignored = suite.tests.iter().map(|test| test.ignored && !suite.include_ignored);
        suite.select(|test| ignored.next() == Some(true) || self.admits(test))
    }

    /// Lines that name each test left out, below its reason.
    pub(crate) fn reasons(&self) -> String {
        let mut text = String::new();
        for (feature, tests) in &self.left_out {
            text += &format!("... left out, for lack of {feature}:\n");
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
            format!("... left out, for lack of BPF_F_ADJ_ROOM_ENCAP_L2_ETH (Linux 5.13):\n      {test}\n")
        );
    }

    #[test]
    fn a_story_keeps_the_tests_that_can_run() {
        let stories = crate::suite::tests::stories_of(&[
            "policy::the_kernel_enforces_the_rules",
            "policy::the_rules_hold_for_sctp",
            "two_datapaths::any",
        ]);
        let mut sieve = Sieve::new(&[SCTP, UNALIGNED_PACKET_ACCESS]);

        let kept = sieve.select(&stories[0]).unwrap();
        assert_eq!(kept.tests, stories[0].tests[..1]);
        assert_eq!(sieve.select(&stories[1]), None);
        assert!(sieve.reasons().contains("policy::the_rules_hold_for_sctp"));
    }
}
