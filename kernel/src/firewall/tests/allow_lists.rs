//! iptables changes one table at a time. No step in between may open a port to a client that its allow list excludes.

use mesh::{
    Family,
    rules::{
        PublishedRange, TableName,
        iptables::{RestoreRun, Saved, build_tables, change, plan_removal},
    },
};

use super::{world::*, *};

/// The program, the VIP, the node's address, and a client that no allow list names.
const FAMILIES: [(Family, &str, &str, &str, &str); 2] = [
    (Family::V4, "iptables", "10.128.0.2", "198.18.0.1", "198.18.0.9"),
    (Family::V6, "ip6tables", "fd00:80::2", "fd18::1", "fd18::9"),
];
/// A port with an allow list that no change touches.
const STEADY_PORT: u16 = 9000;

/// The client that every allow list names.
fn allowed_client(family: Family) -> &'static str {
    match family {
        Family::V4 => "198.18.0.10",
        Family::V6 => "fd18::10",
    }
}

fn allow_list() -> Allow {
    Allow::Only(nets(&["198.18.0.10/32", "fd18::10/128"]))
}

/// The rules for [`STEADY_PORT`], and for one more port with an allow list, if any. Both lead to port 80.
fn with_guarded_port(port: Option<u16>) -> HostRules {
    let guarded = port.into_iter().chain([STEADY_PORT]).map(|port| Published {
        allow: allow_list(),
        ..published(Transport::Udp, port)
    });
    host(guarded)
}

fn with_guarded_range() -> HostRules {
    let ranges = FAMILIES.map(|(_, _, vip, ..)| PublishedRange {
        transport: Transport::Udp,
        first: 70,
        last: 80,
        on: None,
        to: ip(vip),
        allow: allow_list(),
        networks: BTreeSet::new(),
        masquerade: false,
    });
    HostRules {
        ranges: ranges.into(),
        ..with_guarded_port(None)
    }
}

fn plan(w: &World, family: Family, program: &str, wanted: &HostRules) -> Vec<RestoreRun> {
    let saved = Saved::parse(&iptables(&w.node, &w.folder, &format!("{program}-legacy-save")));
    change(family, &saved, &build_tables(&wanted.rules())).unwrap()
}

fn restore(w: &World, program: &str, run: &RestoreRun) {
    let file = w.folder.path().join("rules");
    std::fs::write(&file, &run.input).unwrap();
    let command = format!("{program}-legacy-restore --noflush {}", file.display());
    iptables(&w.node, &w.folder, &command);
}

#[test]
fn no_step_of_a_change_admits_an_excluded_client() {
    let w = world("fw-steps");
    // Each state follows the one before. The second column is the number of runs after which netd is killed.
    let history = [
        (with_guarded_port(Some(80)), None),
        (with_guarded_port(Some(81)), None),
        (with_guarded_range(), None),
        (with_guarded_port(None), None),
        (with_guarded_port(Some(80)), None),
        (with_guarded_port(Some(81)), Some(1)),
        (with_guarded_port(Some(82)), Some(2)),
        (with_guarded_port(Some(81)), None),
        (with_guarded_port(None), None),
    ];

    for (family, program, vip, node, client) in FAMILIES {
        let backend = udp(&w.network, at(vip, 80));
        for run in plan(&w, family, program, &with_guarded_port(None)) {
            restore(&w, program, &run);
        }

        for (number, (wanted, killed_after)) in history.iter().enumerate() {
            let runs = plan(&w, family, program, wanted);
            for run in runs.iter().take(killed_after.unwrap_or(usize::MAX)) {
                restore(&w, program, run);

                // A packet that must arrive follows those that must not, so no timeout is needed.
                let outside = udp(&w.outsider, at(client, 0));
                for port in [80, 81, 82, STEADY_PORT] {
                    outside.send_to(b"excluded", at(node, port)).unwrap();
                }
                let allowed = udp(&w.outsider, at(allowed_client(family), 0));
                allowed.send_to(b"allowed", at(node, STEADY_PORT)).unwrap();
                assert_eq!(take(&backend).0, "allowed", "state {number}, after {}", run.input);
            }
            assert_eq!(plan(&w, family, program, wanted).is_empty(), killed_after.is_none());
        }
    }
}

#[test]
fn a_retry_adds_no_second_copy_of_the_lists() {
    let w = world("fw-steps-retry");
    let mut fw = firewall(&w.node, FirewallKind::Iptables, &w.folder);
    fw.apply(&with_guarded_port(Some(80)).rules()).unwrap();

    let renumbered = with_guarded_port(Some(81));
    let first_attempt = plan(&w, Family::V4, "iptables", &renumbered);
    restore(&w, "iptables", &first_attempt[0]);
    assert_eq!(plan(&w, Family::V4, "iptables", &renumbered), first_attempt[1..]);
}

#[test]
fn the_ports_are_removed_before_their_lists() {
    let w = world("fw-steps-remove");
    let mut fw = firewall(&w.node, FirewallKind::Iptables, &w.folder);
    fw.apply(&with_guarded_port(Some(80)).rules()).unwrap();

    let saved = Saved::parse(&iptables(&w.node, &w.folder, "iptables-legacy-save"));
    let tables = Vec::from_iter(plan_removal(Family::V4, &saved).iter().map(|run| run.table));
    assert!(tables.ends_with(&[TableName::Nat, TableName::Mangle]), "{tables:?}");
}

#[test]
fn one_process_applies_all_steps() {
    let w = world("fw-steps-once");
    let mut fw = firewall(&w.node, FirewallKind::Iptables, &w.folder);
    fw.apply(&with_guarded_port(Some(80)).rules()).unwrap();

    let renumbered = with_guarded_port(Some(81)).rules();
    assert!(fw.update(&renumbered).unwrap());
    assert!(!fw.changed().unwrap());
    assert!(!fw.apply(&renumbered).unwrap());
}
