//! Real packets through the rules that dockerd, firewalld and ufw write, in nf_tables and in iptables-legacy.

use std::{io::Write, process::Stdio, time::Duration};

use mesh::Family;
use model::address_set::AddressSet;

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
        let mut words = program.split(' ');
        let mut command = Command::new(Path::new("/usr/sbin").join(words.next().unwrap()));
        command.args(words);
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
    let (writes, obstacles) = netns::run_in(&w.node, || foreign_chains::ensure_accept_rules(ways))
        .unwrap()
        .unwrap();
    assert!(obstacles.is_empty(), "{}", obstacles[0].to_problem());
    writes
}

fn ways() -> RequiredTraffic {
    RequiredTraffic {
        devices: vec!["nv".into()],
        tunnels: vec![(Family::V4, 4789)],
        uplink: "up0".into(),
        yields_to_user_chain: true,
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

/// The programs of iptables that this kernel supports.
fn backends() -> Vec<&'static str> {
    let nft = has_nftables().then_some("iptables-nft");
    ["iptables-legacy"].into_iter().chain(nft).collect()
}

#[test]
fn a_rule_that_is_added_later_holds_too() {
    let rule = "-A FORWARD -d 198.18.0.10/32 -j DROP";
    let ufw = rules!("ufw.v4").replace("COMMIT", "-A ufw-user-forward -d 198.18.0.10/32 -j DROP\nCOMMIT");
    for tool in backends() {
        for enables_ufw in [false, true] {
            let w = world("fw-later");
            run(&w, &format!("{tool}-restore"), rules!("docker.v4"));
            keep(&w, &ways());
            match enables_ufw {
                true => run(&w, &format!("{tool}-restore --noflush"), &ufw),
                false => iptables(&w.node, &w.folder, &format!("{tool} {rule}")),
            };
            assert!(keep(&w, &ways()) > 0, "{tool}");
            assert!(
                passes(&w) && is_refused(&w, "198.18.0.10"),
                "{tool}, ufw: {enables_ufw}"
            );
            assert_eq!(keep(&w, &ways()), 0, "{tool}: twice");
        }
    }
}

/// Loads Docker's rules, with `rules` in `DOCKER-USER`. Its chain `tasks` accepts all but one address.
fn load_user_chain(w: &World, tool: &str, rules: &str) {
    run(w, &format!("{tool}-restore"), rules!("docker.v4"));
    let tasks = [
        "-N tasks",
        "-A tasks ! -d 198.18.0.10 -j ACCEPT",
        "-N own",
        "-A own -o nv+ -j ACCEPT",
    ]
    .map(str::to_owned);
    let user = rules.split("; ").map(|rule| format!("-A DOCKER-USER {rule}"));
    for words in tasks.into_iter().chain(user) {
        iptables(&w.node, &w.folder, &format!("{tool} {words}"));
    }
}

const REPLIES: &str = "-o docker_gwbridge -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT";

#[test]
fn an_exemption_of_swarms_tasks_from_a_final_drop_covers_those_of_netd() {
    for tool in backends() {
        let w = world("fw-exempt");
        let save = || run(&w, &format!("{tool}-save -t filter"), "");
        // The rules between `REPLIES` and the final drop, and whether a task reaches each of two outside addresses.
        for (rules, expected) in [
            ("-i docker0 -j ACCEPT", [false, false]),
            ("-i docker_gwbridge -j ACCEPT", [true, true]),
            ("-i docker+ -m comment --comment tasks -j RETURN", [true, true]),
            ("-i docker_gwbridge ! -o docker_gwbridge -j ACCEPT", [true, true]),
            (
                "-i docker_gwbridge -p tcp -m multiport ! --dports 1,2 -j ACCEPT",
                [true, true],
            ),
            ("-i docker_gwbridge -d 198.18.0.9 -j ACCEPT", [true, false]),
            ("-i docker_gwbridge -j tasks", [true, false]),
            ("-d 198.18.0.10 -j DROP; -i docker_gwbridge -j ACCEPT", [true, false]),
            (
                "-i docker_gwbridge -d 198.18.0.10 -j DROP; -i docker_gwbridge -j ACCEPT",
                [true, false],
            ),
        ] {
            load_user_chain(&w, tool, &format!("{REPLIES}; {rules}; -j DROP"));
            let before = save();
            keep(&w, &ways());
            for (to, is_open) in ["198.18.0.9", "198.18.0.10"].into_iter().zip(expected) {
                let limit = Duration::from_millis(if is_open { 20_000 } else { 300 });
                assert_eq!(reaches(&w, to, limit), is_open, "{tool} {rules}: {to}\n{}", save());
            }
            assert_eq!(keep(&w, &ways()), 0, "{tool} {rules}: twice");

            run(&w, &format!("{tool}-restore"), &save());
            keep(&w, &ways());
            assert_eq!(keep(&w, &ways()), 0, "{tool} {rules}: after a restore");
            keep(&w, &RequiredTraffic::default());
            assert_eq!(save(), before, "{tool} {rules}: without netd");
        }
    }
}

#[test]
fn a_copy_follows_its_original_and_needs_a_final_drop() {
    for tool in backends() {
        let w = world("fw-copies");
        load_user_chain(&w, tool, "-i docker_gwbridge -d 198.18.0.9 -j ACCEPT");
        // An edit of the chain, and the destination of its copy afterwards.
        for (edit, copied) in [
            ("-A DOCKER-USER -p udp -j DROP", None),
            ("-A DOCKER-USER -j DROP", Some("198.18.0.9")),
            (
                "-R DOCKER-USER 1 -i docker_gwbridge -d 198.18.0.10 -j ACCEPT",
                Some("198.18.0.10"),
            ),
            ("-D DOCKER-USER 1", None),
        ] {
            iptables(&w.node, &w.folder, &format!("{tool} {edit}"));
            keep(&w, &ways());
            let listing = iptables(&w.node, &w.folder, &format!("{tool} -S DOCKER-USER"));
            let copies = listing.lines().filter(|line| line.contains("netd: "));
            let destinations = copies.filter_map(|line| line.split_once("-d ")?.1.split('/').next());
            assert_eq!(
                Vec::from_iter(destinations),
                Vec::from_iter(copied),
                "{tool} {edit}: {listing}"
            );
        }
    }
}

#[test]
fn a_final_drop_is_announced_until_it_holds() {
    let before_finish = RequiredTraffic {
        yields_to_user_chain: false,
        ..ways()
    };
    for tool in backends() {
        let w = world("fw-pending");
        let find = || {
            let found = netns::run_in(&w.node, foreign_chains::find_final_drops);
            let first = found.unwrap().unwrap().into_iter().next();
            first.map(|drop| (drop.is_pending, drop.stops_tasks))
        };
        for (rules, stops_tasks) in [
            ("-s 192.0.2.1 -j DROP".to_owned(), None),
            ("-s 192.0.2.1 -j ACCEPT; -j DROP".to_owned(), Some(true)),
            ("-i docker_gwbridge -j ACCEPT; -j DROP".to_owned(), Some(true)),
            (format!("{REPLIES}; -i docker_gwbridge -j ACCEPT; -j DROP"), Some(false)),
            ("-j own; -i nv+ -j ACCEPT; -j DROP".to_owned(), Some(false)),
            ("-o nv+ -j ACCEPT; -i nv+ -j ACCEPT; -j REJECT".to_owned(), Some(false)),
        ] {
            load_user_chain(&w, tool, &rules);
            keep(&w, &before_finish);
            assert!(passes(&w), "{tool} {rules}");
            assert_eq!(find(), stops_tasks.map(|stops| (true, stops)), "{tool} {rules}");

            keep(&w, &ways());
            assert_eq!(find(), stops_tasks.map(|stops| (false, stops)), "{tool} {rules}");
            let is_stopped = stops_tasks == Some(true);
            assert!(
                if is_stopped {
                    is_refused(&w, "198.18.0.9")
                } else {
                    passes(&w)
                },
                "{tool} {rules}"
            );
        }
    }
}

fn port_guards(w: &World) -> Vec<model::api::PortGuard> {
    let devices = ["up0", "br-lan", "docker0"].map(str::to_owned).into();
    netns::run_in(&w.node, || foreign_chains::port_guards(&devices))
        .unwrap()
        .unwrap()
}

fn client_filters(w: &World) -> Vec<String> {
    let mut chains = Vec::from_iter(port_guards(w).into_iter().map(|guard| guard.chains));
    chains.dedup();
    chains
}

#[test]
fn a_rule_for_one_family_admits_no_client_of_the_other() {
    assert!(has_nftables(), "this test needs nf_tables");
    let w = world("fw-family");
    let table = "table inet own { chain forward { type filter hook forward priority 0; ct state established accept
        meta nfproto ipv6 tcp dport 5432 accept; ip saddr 128.0.0.0/1 accept; tcp dport 5432 drop; }; }\n";
    run(&w, "nft -f -", table);
    let guards = port_guards(&w);
    assert_eq!(
        (guards.len(), guards[0].first, guards[0].exact),
        (1, 5432, true),
        "{guards:?}"
    );
    assert_eq!(guards[0].refused, [([0; 4].into(), [127, 255, 255, 255].into())]);
}

#[test]
fn allow_lists_and_rules_before_routing_guard_ports_too() {
    assert!(has_nftables(), "this test needs nf_tables");
    for (hook, rules, guards) in [
        ("forward", "policy drop; ip saddr 128.0.0.0/1 accept", true),
        ("forward", "ip saddr 128.0.0.0/1 accept; drop", true),
        ("forward", "policy drop; ct state established accept", false),
        ("prerouting", "ip saddr 0.0.0.0/1 drop", true),
        // Docker 28 has this for a port on loopback.
        (
            "prerouting",
            "ip daddr 127.0.0.1 iifname != lo tcp dport 80 drop",
            false,
        ),
    ] {
        let w = world("fw-own");
        let table = format!("table ip own {{ chain c {{ type filter hook {hook} priority 0; {rules}; }}; }}\n");
        run(&w, "nft -f -", &table);
        keep(&w, &ways());
        let lower_half = vec![([0; 4].into(), [127, 255, 255, 255].into())];
        let refused = port_guards(&w).pop().map(|guard| guard.refused);
        assert_eq!(refused, guards.then_some(lower_half), "{rules}");
    }
}

#[test]
fn rules_against_clients_are_summarized_by_whom_they_admit() {
    let office = "192.0.2.0/24";
    for tool in backends() {
        let w = world("fw-allow");
        // Rules of DOCKER-USER, and the IPv4 clients that may reach both 8080/tcp and 80/tcp. "?" marks a guess.
        for (rules, list) in [
            ("-i up0 ! -s 192.0.2.0/24 -j DROP", office),
            (
                "-i up0 -s 192.0.2.0/24 -j RETURN; -s 10.8.0.0/13 -j ACCEPT; -i up0 -j DROP",
                "10.8.0.0/13,192.0.2.0/24",
            ),
            (
                "-m conntrack --ctstate ESTABLISHED,RELATED -j RETURN; ! -s 192.0.2.0/24 -j DROP",
                office,
            ),
            ("-m state --state NEW ! -s 192.0.2.0/24 -j DROP", office),
            ("-p tcp --dport 80 ! -s 192.0.2.0/24 -j DROP", office),
            (
                "-p tcp -m multiport --dports 22,8000:9000 ! -s 192.0.2.0/24 -j DROP",
                office,
            ),
            (
                "-p tcp -m conntrack --ctorigdstport 8080 --ctdir ORIGINAL ! -s 192.0.2.0/24 -j DROP",
                office,
            ),
            ("-o docker_gwbridge ! -s 192.0.2.0/24 -j DROP", office),
            ("-s 64.0.0.0/2 -j REJECT", "0.0.0.0/2,128.0.0.0/1"),
            ("-d 172.16.0.0/12 ! -s 192.0.2.0/24 -j DROP", "192.0.2.0/24?"),
            ("! -o docker_gwbridge -j RETURN; ! -s 192.0.2.0/24 -j DROP", office),
            (
                "-s 203.0.113.7 -j DROP; -p tcp --dport 80:81 ! -s 192.0.2.0/24 -j DROP",
                office,
            ),
            ("-i br-lan -j DROP", ""),
            ("-p tcp -m multiport --dports 80,8080 -j RETURN; -j DROP", "0.0.0.0/0"),
            ("-p tcp --dport 5432 -j DROP; -p udp -j DROP", "0.0.0.0/0"),
            (
                "-i docker0 -j DROP; -m conntrack --ctstate INVALID -j DROP",
                "0.0.0.0/0",
            ),
        ] {
            run(&w, &format!("{tool}-restore"), rules!("docker.v4"));
            for rule in rules.rsplit("; ") {
                iptables(&w.node, &w.folder, &format!("{tool} -I DOCKER-USER {rule}"));
            }
            let mut guards = port_guards(&w);
            guards.retain(|guard| {
                guard.proto == model::Proto::Tcp
                    && [80, 8080].iter().any(|port| (guard.first..=guard.last).contains(port))
            });
            let refused = AddressSet::of_ranges(guards.iter().flat_map(|guard| guard.refused.clone()));
            let subnets = list.trim_end_matches('?').split_terminator(',');
            let admitted = subnets.fold(AddressSet::default(), |all, subnet| {
                all.union(&subnet.parse::<ipnet::IpNet>().unwrap().into())
            });

            let [all_v4, _] = AddressSet::families();
            assert_eq!(all_v4.without(&refused), admitted, "{tool} {rules}");
            assert_eq!(
                guards.iter().any(|guard| !guard.exact),
                list.ends_with('?'),
                "{tool} {rules}"
            );
        }
    }
}

#[test]
fn a_rule_concerns_the_ports_that_it_may_match() {
    const ALL: &[u16] = &[22, 80, 8080];
    let banned = Vec::from_iter((0..100).map(|host| format!("192.0.2.{}", 2 * host)));
    let many_bans = format!("-s {} -j DROP", banned.join(","));

    for tool in backends() {
        let w = world("fw-concern");
        // Rules of DOCKER-USER, a rule of the chain `bans`, and the concerned TCP ports.
        for (rule, ban, expected) in [
            ("-j RETURN", "-j DROP", &[][..]),
            ("-s 192.0.2.1 -j ACCEPT", "-j RETURN", &[]),
            ("-p udp -j DROP", "-j RETURN", &[]),
            ("-o docker0 -j DROP", "-j RETURN", &[]),
            ("-j bans", "-j RETURN", &[]),
            ("-o nvh0 -j DROP", "-j RETURN", ALL),
            ("-p tcp --dport 22 -j bans", &many_bans, &[22]),
            ("-j bans", "-p tcp --dport 80 -j DROP", &[80]),
            ("-p tcp -j bans", "-s 192.0.2.1 -j REJECT", ALL),
            ("-p tcp -m multiport --dports 22,80 -j bans", "-j RETURN", &[22, 80]),
            ("-p tcp --dport 70:90 -j DROP", "-j RETURN", &[80]),
            ("-m conntrack --ctorigdstport 8080 -j DROP", "-j RETURN", &[8080]),
            ("-p tcp ! --dport 22 -j DROP", "-j RETURN", ALL),
            ("-m conntrack --ctstate ESTABLISHED -j DROP", "-j RETURN", ALL),
            ("-d 10.0.0.0/8 -j DROP", "-j RETURN", ALL),
        ] {
            run(&w, &format!("{tool}-restore"), rules!("docker.v4"));
            for words in ["-N bans", &format!("-A bans {ban}"), &format!("-I DOCKER-USER {rule}")] {
                iptables(&w.node, &w.folder, &format!("{tool} {words}"));
            }

            let devices = ["up0".to_owned()].into();
            let concerned = netns::run_in(&w.node, || foreign_chains::find_ruled_ports(&devices))
                .unwrap()
                .unwrap()
                .concerned;
            let mut found = ALL.to_vec();
            found.retain(|port| concerned.contains(mesh::ipvs::Family::V4, model::Proto::Tcp, *port));
            assert_eq!(found, expected, "{tool} {rule}; {ban}");
        }
    }
}

#[test]
fn a_port_that_only_ipv4_rules_limit_is_closed_to_ipv6() {
    const ONLY_ONE: &str = "-p tcp --dport 80 ! -s 192.0.2.1 -j DROP";
    for tool in backends() {
        let w = world("fw-ipv4-only");
        let tool6 = tool.replace("iptables", "ip6tables");
        iptables(&w.node, &w.folder, &format!("{tool6} -N DOCKER-USER"));
        iptables(&w.node, &w.folder, &format!("{tool6} -I FORWARD -j DOCKER-USER"));

        // The rules of DOCKER-USER for IPv4, its rule for IPv6, and the closed TCP ports.
        for (rules, rule6, expected) in [
            (&[ONLY_ONE][..], "-j RETURN", &[80][..]),
            (&[ONLY_ONE], "-p tcp --dport 80 ! -s 2001:db8::1 -j DROP", &[]),
            (&[ONLY_ONE], "-p tcp --dport 22 -j DROP", &[80]),
            (&[ONLY_ONE], "-s 2001:db8::1 -j ACCEPT", &[80]),
            (
                &["-s 192.0.2.0/24 -j RETURN", "-i up0 -j DROP"],
                "-p tcp --dport 80 -j DROP",
                &[22, 443],
            ),
            (&["-s 192.0.2.1 -j DROP", "-s 31.0.0.0/8 -j REJECT"], "-j RETURN", &[]),
            (&["-m conntrack --ctstate INVALID -j DROP"], "-j RETURN", &[]),
            (&["-o docker0 -j DROP", "-p udp -j DROP"], "-j RETURN", &[]),
        ] {
            run(&w, &format!("{tool}-restore"), rules!("docker.v4"));
            let inserted = rules.iter().rev().map(|rule| format!("{tool} -I DOCKER-USER {rule}"));
            for line in inserted.chain([
                format!("{tool6} -F DOCKER-USER"),
                format!("{tool6} -A DOCKER-USER {rule6}"),
            ]) {
                iptables(&w.node, &w.folder, &line);
            }

            let devices = ["up0".to_owned()].into();
            let ports = netns::run_in(&w.node, || foreign_chains::find_ruled_ports(&devices));
            let closed = ports.unwrap().unwrap().closed_to_ipv6;
            let mut found = vec![22, 80, 443];
            found.retain(|port| closed.contains(mesh::Family::V6, model::Proto::Tcp, *port));
            assert_eq!(found, expected, "{tool} {rules:?}; {rule6}");
        }
    }
}

#[test]
fn rules_against_clients_are_told_from_those_of_the_firewalls_themselves() {
    for (name, others) in all() {
        let w = world("fw-stock");
        load(&w, &others);
        keep(&w, &ways());
        assert_eq!(client_filters(&w), [""; 0], "{name}");
    }
    for tool in backends() {
        let w = world("fw-clients");
        for (rule, chain) in [
            ("-A FORWARD -s 198.18.0.9/32 -j DROP", Some("FORWARD")),
            ("-A FORWARD -s 198.18.0.0/21 ! -o docker0 -j REJECT", Some("FORWARD")),
            ("-A FORWARD -p tcp --dport 80 -j DROP", Some("FORWARD")),
            ("-I DOCKER-USER -i up0 -j DROP", Some("DOCKER-USER")),
            ("-A DOCKER-USER -s 198.18.0.9/32 -j ACCEPT", None),
            ("-A FORWARD -d 198.18.0.9/32 -j DROP", None),
            ("-A INPUT -s 198.18.0.9/32 -j DROP", None),
            // An internal network of Docker's.
            ("-A DOCKER-ISOLATION-STAGE-1 ! -s 172.18.0.0/16 -o br-1 -j DROP", None),
        ] {
            run(&w, &format!("{tool}-restore"), rules!("docker.v4"));
            iptables(&w.node, &w.folder, &format!("{tool} {rule}"));
            let found = client_filters(&w);
            let chains: Vec<_> = found.iter().filter_map(|name| name.split(' ').nth(1)).collect();
            assert_eq!(chains, Vec::from_iter(chain), "{tool} {rule}");
        }
    }
}

#[test]
fn a_firewalld_that_owns_its_table_is_no_obstacle_once_it_admits_the_traffic() {
    assert!(has_nftables(), "this test needs nf_tables");
    let whole = include_str!("firewalld-2.nft");
    for (left_out, advice) in [
        ("nothing", None),
        ("iifname \"nv*\"", Some("--change-interface=nv+")),
        ("dport 4789", Some("--add-")),
        ("ct status dnat", Some("StrictForwardPorts")),
    ] {
        let w = world("fw-owned");
        let file = w.folder.path().join("rules");
        let lines: Vec<&str> = whole.lines().filter(|line| !line.contains(left_out)).collect();
        std::fs::write(&file, lines.join("\n") + "\n").unwrap();
        // The table lasts as long as the program that has made it.
        let mut nft = Command::new("/usr/sbin/nft");
        nft.arg("-i").stdin(Stdio::piped()).stdout(Stdio::null());
        let mut owner = netns::run_in(&w.node, || nft.spawn()).unwrap().unwrap();
        writeln!(owner.stdin.as_mut().unwrap(), "include {file:?}").unwrap();
        let loaded = (0..2000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            netns::run_in(&w.node, foreign_chains::refusing_chains)
                .unwrap()
                .unwrap()
                .len()
                == 2
        });
        assert!(loaded, "nft has not loaded the table");
        let (writes, obstacles) = netns::run_in(&w.node, || foreign_chains::ensure_accept_rules(&ways()))
            .unwrap()
            .unwrap();
        let said: Vec<String> = obstacles
            .iter()
            .map(|obstacle| obstacle.to_problem().to_string())
            .collect();
        assert_eq!((writes, said.len()), (0, advice.iter().len()), "{left_out}: {said:?}");
        assert!(advice.is_none_or(|advice| said[0].contains(advice)), "{said:?}");
        assert!(advice.is_some() || passes(&w));
        owner.wait().unwrap();
    }
}

#[test]
fn redirects_are_found_in_every_kind_of_table() {
    const IPTABLES: &str = "*nat
:OWN - [0:0]
-A PREROUTING -j OWN
-A OWN -p tcp --dport 80 -j REDIRECT --to-ports 8080
-A OUTPUT -p tcp --dport 81 -j REDIRECT --to-ports 8081
COMMIT
";
    const NFT: &str = "table inet own {
    chain OWN { tcp dport 80 redirect to :8080; }
    chain arriving { type nat hook prerouting priority -100; jump OWN; }
    chain local { type nat hook output priority -100; tcp dport 81 redirect to :8081; }
}
";
    let mut cases = vec![
        ("iptables-legacy-restore", IPTABLES, "iptables-legacy"),
        ("ip6tables-legacy-restore", IPTABLES, "ip6tables-legacy"),
    ];
    if has_nftables() {
        cases.extend([
            ("iptables-nft-restore", IPTABLES, "nf_tables table ip nat"),
            ("ip6tables-nft-restore", IPTABLES, "nf_tables table ip6 nat"),
            ("nft", NFT, "nf_tables table inet own"),
        ]);
    }

    for (program, rules, table) in cases {
        let w = world("redirects");
        run(&w, program, rules);
        let expected = foreign_chains::Redirect {
            chain: format!("chain OWN of {table}"),
            proto: model::Proto::Tcp,
            from: Some(80),
            to: 8080,
        };
        let found = netns::run_in(&w.node, foreign_chains::find_redirects).unwrap();
        assert_eq!(found, [expected], "{program}");
    }
}
