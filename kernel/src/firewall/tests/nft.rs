//! Tests that need nf_tables.

mod ebpf_table;
mod side_table;

use mesh::rules::nft::build_table;

use super::{
    super::{
        foreign_chains::{self, RequiredTraffic},
        nft::testing as nft,
    },
    apply::world,
    *,
};
use crate::firewall::{TableWriter, nft::testing};

#[test]
fn the_kernel_is_asked_which_it_has_and_nothing_comes_of_it() {
    let (_folder, ns) = world("fw-kind");
    let before = nft::generation_of(&ns);
    assert_eq!(Firewall::open(&ns).unwrap().kind(), FirewallKind::Nftables);
    assert_eq!(nft::generation_of(&ns), before);
}

#[test]
fn many_services_come_and_one_changes() {
    let (folder, ns) = world("fw-many");
    let mut fw = firewall(&ns, FirewallKind::Nftables, &folder);
    fw.apply(&sandbox(20).rules()).unwrap();
    let many = sandbox(20_000).rules();
    assert!(fw.apply(&many).unwrap());
    assert!(!firewall(&ns, FirewallKind::Nftables, &folder).apply(&many).unwrap());
    let mut other = sandbox(20_000);
    *other.marks.values_mut().next().unwrap() += 0x10_0000;
    assert!(fw.apply(&other.rules()).unwrap());
    assert!(
        !firewall(&ns, FirewallKind::Nftables, &folder)
            .apply(&other.rules())
            .unwrap()
    );
}

#[test]
fn a_change_that_is_cut_leaves_the_old_and_none_is_ever_mixed() {
    let (_folder, ns) = world("fw-cut");
    let (one, two) = (sandbox(300).rules(), everything());
    netns::run_in(&ns, || {
        let mut nft = TableWriter::open_exclusive().unwrap();
        nft.apply(build_table(&one)).unwrap();
        // All of the other rules, refused at the last message.
        assert!(testing::cut_short(&two).is_err());
        assert!(
            !TableWriter::open_exclusive().unwrap().apply(build_table(&one)).unwrap(),
            "the old ones, all of them"
        );
    })
    .unwrap();
    // A concurrent reader sees either the old rules or the new ones.
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            netns::run_in(&ns, || {
                let mut nft = TableWriter::open_exclusive().unwrap();
                for _ in 0..25 {
                    assert!(nft.apply(build_table(&two)).unwrap());
                    assert!(nft.apply(build_table(&one)).unwrap());
                }
            })
            .unwrap();
        });
        netns::run_in(&ns, || {
            let mut looks = 0;
            while !writer.is_finished() || looks == 0 {
                if let Some(seen) = nft::read_stable_table() {
                    let of = |r: &Rules| build_table(r).to_observed();
                    assert!(seen == of(&one) || seen == of(&two));
                    looks += 1;
                }
            }
        })
        .unwrap();
    });
}

#[test]
fn a_chain_that_takes_no_rule_is_named_with_its_cure() {
    let (_folder, ns) = world("fw-obstacle");
    let ways = RequiredTraffic {
        devices: vec!["nv".into()],
        ..RequiredTraffic::default()
    };
    let keep = || {
        netns::run_in(&ns, || foreign_chains::ensure_accept_rules(&ways))
            .unwrap()
            .unwrap()
    };
    assert_eq!(keep().0, 0);
    let owner = nft::owned(&ns);
    let (writes, obstacles) = keep();
    assert_eq!((writes, obstacles.len()), (0, 1));
    let said = obstacles[0].to_problem().to_string();
    assert!(
        said.starts_with("chain filter_FORWARD of nf_tables table inet firewalld refuses"),
        "{said}"
    );
    assert!(
        said.ends_with(
            " --change-interface=nv+; sed -i /^StrictForwardPorts=/s/yes/no/ /etc/firewalld/firewalld.conf; \
             firewall-cmd --reload"
        ),
        "{said}"
    );
    // The table goes with its owner's socket. A child that another test has forked holds that until its exec.
    drop(owner);
    let until = std::time::Instant::now() + std::time::Duration::from_secs(10);
    while !keep().1.is_empty() {
        assert!(std::time::Instant::now() < until, "the table outlives its owner");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}

#[test]
fn the_other_filter_is_left_without_ours() {
    let (folder, ns) = world("fw-other");
    let [mut nft, mut ipt] = BOTH.map(|kind| firewall(&ns, kind, &folder));
    assert!(
        !nft.remove_other().unwrap() && !ipt.remove_other().unwrap(),
        "nothing is there"
    );
    ipt.apply(&everything()).unwrap();
    nft.apply(&everything()).unwrap();
    assert!(nft.remove_other().unwrap());
    assert!(!iptables(&ns, &folder, "iptables-legacy-save").contains("NETD"));
    assert!(!nft.apply(&everything()).unwrap(), "its own stays");
    assert!(ipt.remove_other().unwrap());
    assert!(!nft::has_table(&ns, "netd"));
}
