//! Real packets through the rules that dockerd, firewalld and ufw write, in nf_tables and in iptables-legacy.

use std::{io::Write, process::Stdio, time::Duration};

use mesh::lower::ipvs::Family;

use super::{
    super::foreign_chains::{self, RequiredTraffic},
    world::{World, at, connect_within, listen, take, udp, world},
    *,
};

/// Foreign rulesets, each with the command that loads it.
type Others = Vec<(&'static str, &'static str)>;

macro_rules! rules {
    ($name:literal) => {
        include_str!(concat!("../../../../tests/lab/src/host_kind/", $name))
    };
}

fn all() -> Vec<(&'static str, Others)> {
    let both = |programs: [&'static str; 2], v4, v6| programs.into_iter().zip([v4, v6]).collect::<Others>();
    let legacy = ["iptables-legacy-restore", "ip6tables-legacy-restore"];
    let nft = ["iptables-nft-restore", "ip6tables-nft-restore"];
    let mut out = vec![
        ("docker, legacy", both(legacy, rules!("docker.v4"), rules!("docker.v6"))),
        (
            "firewalld, legacy",
            both(legacy, rules!("firewalld.v4"), rules!("firewalld.v6")),
        ),
        ("ufw, legacy", both(legacy, rules!("ufw.v4"), rules!("ufw.v6"))),
    ];
    if has_nftables() {
        out.extend([
            ("docker", both(nft, rules!("docker.v4"), rules!("docker.v6"))),
            ("firewalld", vec![("nft", rules!("firewalld.nft"))]),
            ("ufw", both(nft, rules!("ufw.v4"), rules!("ufw.v6"))),
        ]);
    }
    out
}

fn run(w: &World, program: &str, input: &str) -> String {
    let child = netns::run_in(&w.node, || {
        let mut command = Command::new(Path::new("/usr/sbin").join(program));
        if program == "nft" {
            command.args(["-f", "-"]);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
    });
    let mut child = child.unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{program}");
    // Counters and dates differ.
    let text = String::from_utf8(output.stdout).unwrap();
    let lines = text.lines().filter(|l| !l.starts_with('#'));
    lines.map(|l| format!("{}\n", l.split(" [").next().unwrap())).collect()
}

fn load(w: &World, others: &Others) {
    others.iter().for_each(|(program, text)| drop(run(w, program, text)));
}

/// The rules as the firewall tools list them.
fn listed(w: &World, others: &Others) -> String {
    let save = |(program, _): &(&str, &str)| match *program {
        "nft" => netns::run_in(&w.node, || {
            let list = Command::new("/usr/sbin/nft").args(["-s", "list", "ruleset"]).output();
            String::from_utf8(list.unwrap().stdout).unwrap()
        })
        .unwrap(),
        _ => run(w, &program.replace("restore", "save"), ""),
    };
    others.iter().map(save).collect()
}

fn keep(w: &World, ways: &RequiredTraffic) -> u64 {
    let (writes, obstacles) = netns::run_in(&w.node, || foreign_chains::keep(ways)).unwrap().unwrap();
    assert!(obstacles.is_empty(), "{}", obstacles[0]);
    writes
}

fn ways() -> RequiredTraffic {
    RequiredTraffic {
        devices: Some("nv".into()),
        tunnel: Some((Family::V4, 4789)),
    }
}

/// Whether a task of the network reaches somebody outside within a time.
fn reaches(w: &World, to: &str, limit: Duration) -> bool {
    let listener = listen(&w.outsider, at(to, 0));
    let to = listener.local_addr().unwrap();
    connect_within(&w.network, to, limit).is_ok()
}

/// Checks both families. The first packet may wait for neighbour resolution.
fn passes(w: &World) -> bool {
    ["198.18.0.9", "fd18::9"]
        .iter()
        .all(|to| reaches(w, to, Duration::from_secs(20)))
}

fn is_refused(w: &World, to: &str) -> bool {
    !reaches(w, to, Duration::from_millis(300))
}

#[test]
fn tasks_and_the_tunnel_pass_the_rules_of_others() {
    for (name, others) in all() {
        let w = world("fw-others");
        assert!(passes(&w), "{name}: without them");
        load(&w, &others);
        let before = listed(&w, &others);
        assert!(
            is_refused(&w, "198.18.0.9") && is_refused(&w, "fd18::9"),
            "{name}: with them"
        );

        assert!(keep(&w, &ways()) > 0, "{name}");
        assert!(passes(&w), "{name}: with a way");
        let (tunnel, other) = (
            udp(&w.node, at("198.18.0.1", 4789)),
            udp(&w.outsider, at("198.18.0.9", 0)),
        );
        other.send_to(b"outer", at("198.18.0.1", 4789)).unwrap();
        assert_eq!(take(&tunnel).0, "outer", "{name}");
        let with = listed(&w, &others);
        assert!(with.contains("netd: from nv*"), "{name}: {with}");
        assert_eq!(keep(&w, &ways()), 0, "{name}: twice");

        // A reload removes netd's rules. netd must recognise them when a saved copy restores them.
        load(&w, &others);
        keep(&w, &ways());
        assert_eq!(listed(&w, &others), with, "{name}: after a reload");
        // Nothing stays when the node leaves.
        assert!(keep(&w, &RequiredTraffic::default()) > 0, "{name}");
        assert_eq!(listed(&w, &others), before, "{name}: without netd");
    }
}

#[test]
fn what_the_operator_refuses_stays_refused() {
    let w = world("fw-will");
    let others = all().swap_remove(0).1;
    load(&w, &others);
    let deny = "-A DOCKER-USER -d 198.18.0.10/32 -j DROP";
    iptables(&w.node, &w.folder, &format!("iptables-legacy {deny}"));
    keep(&w, &ways());
    assert!(passes(&w) && is_refused(&w, "198.18.0.10"));
    // Rules of others keep their counters when the table is replaced.
    let counted = |w: &World| iptables(&w.node, &w.folder, "iptables-legacy -vxnL DOCKER-USER");
    let before = counted(&w);
    assert!(!before.contains("       0        0 DROP"), "{before}");
    keep(&w, &RequiredTraffic::default());
    assert_eq!(counted(&w), before);
}
