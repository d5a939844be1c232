//! The translator's table, whose single ports change without a reading of the others.

use std::ops::Range;

use mesh::rules::{
    Allow, HostRules, Published, Transport,
    nft::{NftTable, build_table},
};

use crate::{
    Extent,
    firewall::{
        OwnTable, TableWriter,
        nft::testing,
        tests::{apply::world, nets, published},
    },
    netns::{self, Netns},
};

/// The rules for these ports, each with an allow list.
fn rules(ports: Range<u16>) -> NftTable {
    rules_with_target(ports, 80)
}

fn rules_with_target(ports: Range<u16>, target: u16) -> NftTable {
    let guarded_port = |port| Published {
        v4: None,
        target,
        allow: Allow::Only(nets(&["2001:db8::/32"])),
        ..published(Transport::Udp, port)
    };
    let input = HostRules {
        nat64_device: Some("nv64".to_owned()),
        published: ports.map(guarded_port).collect(),
        ..HostRules::default()
    };
    build_table(&input.nat64_rules())
}

fn open(ns: &Netns) -> TableWriter {
    let mut writer = TableWriter::new(OwnTable::Nat64);
    // The first use ties the writer to the namespace.
    netns::run_in(ns, || writer.exists()).unwrap().unwrap();
    writer
}

#[test]
fn single_ports_come_and_go_between_the_commits_of_others() {
    let (_folder, ns) = world("fw-side");
    let mut table = open(&ns);
    assert_eq!(table.replace_elements(&rules(0..0), &rules(1..2)), None);
    assert!(table.apply(rules(1..100)).unwrap());

    testing::foreign(&ns, "theirs", None);
    assert_eq!(table.replace_elements(&rules(1..3), &rules(100..103)), Some(true));
    assert_eq!(table.replace_elements(&rules(50..51), &rules(50..51)), Some(false));
    assert!(!open(&ns).apply(rules(3..103)).unwrap());

    let retargeted = rules_with_target(3..103, 81);
    assert_eq!(table.replace_elements(&rules(3..103), &retargeted), Some(true));
    assert!(!open(&ns).apply(retargeted).unwrap());
}

#[test]
fn a_comparison_repairs_what_another_program_has_changed() {
    let (_folder, ns) = world("fw-side-lost");
    let mut table = open(&ns);
    table.apply(rules(1..10)).unwrap();

    // The loss of port 9 does not hinder a change of port 1, and the next comparison still finds it.
    open(&ns).apply(rules(1..9)).unwrap();
    assert_eq!(table.replace_elements(&rules(1..2), &rules(0..0)), Some(true));
    assert!(table.apply(rules(2..10)).unwrap());

    open(&ns).remove().unwrap();
    assert_eq!(table.replace_elements(&rules(0..0), &rules(10..11)), None);
    assert!(table.apply(rules(2..11)).unwrap());
    assert!(!open(&ns).apply(rules(2..11)).unwrap());
}

#[test]
fn a_write_that_only_adds_creates_a_missing_table_and_changes_no_other() {
    let (_folder, ns) = world("fw-side-add");
    assert!(open(&ns).write(rules(1..10), Extent::Additions).unwrap());

    for outdated in [rules(1..5), NftTable::default()] {
        assert!(!open(&ns).write(outdated, Extent::Additions).unwrap());
        assert!(!open(&ns).apply(rules(1..10)).unwrap());
    }
}
