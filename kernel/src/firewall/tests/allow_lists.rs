//! iptables changes one table at a time. No step in between may open a port to a client that its allow list excludes.

use mesh::lower::ipvs::{
    Family,
    rules::{
        PublishedRange,
        iptables::{RestoreRun, Saved, build_tables, change},
    },
};

use super::{world::*, *};

/// The program, the VIP, the node's address, and a client that no allow list names.
const FAMILIES: [(Family, &str, &str, &str, &str); 2] = [
    (Family::V4, "iptables", "10.128.0.2", "198.18.0.1", "198.18.0.9"),
    (Family::V6, "ip6tables", "fd00:80::2", "fd18::1", "fd18::9"),
];
const OPEN_PORT: u16 = 9000;

fn allow_list() -> Allow {
    Allow::Only(nets(&["198.18.0.10/32", "fd18::10/128"]))
}

/// The rules for [`OPEN_PORT`], and for one port with an allow list, if any. All lead to port 80.
fn with_guarded_port(port: Option<u16>) -> HostRules {
    let guarded = port.map(|port| Published {
        allow: allow_list(),
        ..published(Transport::Udp, port)
    });
    host(guarded.into_iter().chain([published(Transport::Udp, OPEN_PORT)]))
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
                for port in [80, 81, 82, OPEN_PORT] {
                    outside.send_to(port.to_string().as_bytes(), at(node, port)).unwrap();
                }
                let (first_port, _) = take(&backend);
                assert_eq!(first_port, OPEN_PORT.to_string(), "state {number}, after {}", run.input);
            }
            assert_eq!(plan(&w, family, program, wanted).is_empty(), killed_after.is_none());
        }
    }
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
