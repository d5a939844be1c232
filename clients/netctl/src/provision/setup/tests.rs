//! Each row has the facts of the hosts as `observe.sh` prints them, the cluster, the flags, and the result.

use std::collections::BTreeMap;

use clap::Parser;
use model::intent::Role;
use netd_doctor::Check;

use super::{
    PROMOTION_PENDING, Request, SetupOptions, SetupPlan,
    plan::{self, Observation},
};
use crate::provision::{
    cluster::{Cluster, Encryption, Node},
    host::Host,
    plan::{OwnFiles, Step},
    release::Release,
};

/// A host with Docker and WireGuard, and without netd.
const FRESH: &str = "system=Linux kernel=6.1.0-9 arch=x86_64 systemd=yes format=tar.gz free_prefix=/usr/local \
    docker=plain wireguard=yes";
/// The package has just been installed.
const INSTALLED: &str =
    r#"bin=/usr/bin release=1.5.0 installed_from=deb docker_socket=off status={"me":null,"cluster":""}"#;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    options: SetupOptions,
}

fn host(name: &str, facts: &str) -> Host {
    Host::parse(&format!("{FRESH} name={name} {facts}").replace(' ', "\n"))
}

/// The member `n1`, `n2` and so on, whose operator has since turned off live-restore and the Docker socket.
fn member(number: usize) -> Host {
    let status = format!(r#"status={{"me":{number},"cluster":"ours"}}"#);
    host(&format!("n{number}"), &format!("{INSTALLED} docker=set-up {status}"))
}

/// The first host with `first` beside [`INSTALLED`], and the hosts n2, n3 and so on with `further`.
fn no_cluster(first: &str, further: &[&str]) -> Observation {
    let mut observed = Observation {
        first_host: host("n1", &format!("{INSTALLED} {first}")),
        further_hosts: Vec::new(),
        cluster: None,
        addresses: Vec::new(),
        findings: Vec::new(),
    };
    for (number, facts) in (2..).zip(further) {
        add_host(&mut observed, host(&format!("n{number}"), facts));
    }
    observed
}

fn add_host(observed: &mut Observation, host: Host) {
    observed.further_hosts.push((format!("root@{}", host.name), Ok(host)));
}

/// A cluster that setup has made. Each letter of `roles` is a manager (M), a worker (W) or a worker that is down (D).
fn existing(roles: &str) -> Observation {
    let nodes = (1..).zip(roles.chars()).map(|(number, letter): (usize, char)| Node {
        id: serde_json::from_str(&number.to_string()).unwrap(),
        name: format!("n{number}"),
        role: if letter == 'M' { Role::Manager } else { Role::Worker },
        is_promotable: letter == 'W',
    });
    let settings = [("encryption", "on"), ("acme-email", "none")];

    Observation {
        first_host: member(1),
        cluster: Some(Cluster {
            id: "ours".into(),
            nodes: nodes.collect(),
            settings: settings.map(|(key, value)| (key.into(), value.into())).into(),
            encryption: Encryption::On { port: 7947 },
            annotations: BTreeMap::new(),
            data_path_port: 4789,
            manager_name: "n1".into(),
            manager: "192.0.2.1:2377".parse().unwrap(),
            gossip_port: 7946,
            release: Release(1, 5, 0),
            has_docker: true,
        }),
        ..no_cluster("", &[])
    }
}

fn change_setting(observed: &mut Observation, key: &str, value: &str) {
    let cluster = observed.cluster.as_mut().unwrap();
    cluster.settings.insert(key.into(), value.into());
}

/// Plans with `flags`, among which `KEY=VALUE` stands for `--set`, and an IP address for `--address`.
fn plan(observed: &Observation, flags: &str) -> SetupPlan {
    let mut words = vec!["setup"];
    let mut settings = BTreeMap::new();
    let mut addresses = Vec::new();
    for word in flags.split_whitespace() {
        if word.starts_with("--") {
            words.push(word);
        } else if let Some((key, value)) = word.split_once('=') {
            settings.insert(key.to_owned(), value.to_owned());
        } else {
            addresses.push(word.parse().unwrap());
        }
    }

    let request = Request {
        options: &Line::parse_from(words).options,
        settings,
        addresses: &addresses,
    };
    let own_files = OwnFiles {
        release: Some(Release(1, 5, 0)),
        arch: "x86_64",
        missing_program: None,
        has_docker_programs: true,
    };
    plan::plan(observed, &request, &own_files)
}

fn steps(plan: &SetupPlan, host: usize) -> String {
    Vec::from_iter(plan.hosts[host].steps.iter().map(Step::to_string)).join(", ")
}

#[track_caller]
fn assert_says(plan: &SetupPlan, text: &str) {
    assert!(plan.to_string().contains(text), "no `{text}` in:\n{plan}");
}

#[test]
fn the_manual_shows_the_real_plan() {
    let plan = plan(&no_cluster("", &["", ""]), "--email=me@example.com");
    let indented = String::from_iter(plan.to_string().lines().map(|line| format!("    {line}\n")));
    let manual = include_str!("../../../../../docs/reference/setup.md");
    assert!(manual.contains(&indented), "the manual lacks:\n{indented}");
}

#[test]
fn setup_chooses_no_setting() {
    for first_host in ["", "wireguard= encrypt=false"] {
        assert_eq!(plan(&no_cluster(first_host, &["", ""]), "").settings, BTreeMap::new());
    }
}

#[test]
fn the_first_host_is_prepared_before_it_creates_the_cluster() {
    #[rustfmt::skip]
    let rows = [
        ("", "", "set up Docker with live-restore, enable netd's Docker socket, create the cluster", ""),
        ("", "--no-docker", "create the cluster", ""),
        ("docker=", "", "create the cluster", "its tasks must be processes"),
        ("docker=set-up docker_socket=on", "", "set up Docker with live-restore, create the cluster", ""),
        ("docker_socket=masked", "", "set up Docker with live-restore, create the cluster", "is masked"),
        ("docker_socket=", "", "set up Docker with live-restore, create the cluster", "has no unit"),
        ("swarm=yes", "", "set up Docker, enable netd's Docker socket, create the cluster", "swarm mode forbids"),
        ("live_restore=false", "", "set up Docker, enable netd's Docker socket, create the cluster", "daemon.json"),
        ("status= idle_units=yes", "--no-docker", "enable and start netd, create the cluster", ""),
        ("status= identity=yes", "", "", "blocked: /var/lib/netd belongs to a cluster"),
    ];
    for (facts, flags, expected, note) in rows {
        let plan = plan(&no_cluster(facts, &[]), flags);
        assert_eq!(steps(&plan, 0), expected, "{facts} {flags}");
        assert_says(&plan, note);
    }
}

#[test]
fn a_host_needs_wireguard_unless_the_cluster_does_without() {
    #[rustfmt::skip]
    let rows = [
        ("", "", "", ""),
        ("", "wireguard=", "", "root@n2"),
        ("wireguard=", "", "", "n1"),
        ("wireguard=", "wireguard=", "--no-encryption", ""),
        ("wireguard=", "wireguard=", "encryption=off", ""),
        ("wireguard= encrypt=false", "wireguard=", "", ""),
        ("", "wireguard= encrypt=false", "", "root@n2"),
        ("encrypt=false", "wireguard=", "encryption=Yes", "root@n2"),
        ("wireguard= vpn=ts0", "wireguard= vpn=ts0", "--advertise-addr=ts0:2377", ""),
        ("wireguard= vpn=ts0", "wireguard= vpn=ts0", "--data-path-addr=ts0", ""),
        ("wireguard= vpn=ts0 advertise=ts0", "wireguard= vpn=ts0 data_path=ts0", "", ""),
        ("vpn=ts0", "wireguard= vpn=ts0", "", "root@n2"),
        ("vpn=ts0", "", "--advertise-addr=ts0", "root@n2"),
        ("vpn=ts0", "wireguard= vpn=ts0", "--advertise-addr=ts0 --data-path-addr=eth1", "root@n2"),
    ];
    for (first, second, flags, expected) in rows {
        let plan = plan(&no_cluster(first, &[second]), flags);
        let blocked = plan.hosts.iter().filter(|host| host.blocked.is_some());
        let names = Vec::from_iter(blocked.map(|host| host.host.as_str())).join(" ");
        assert_eq!(names, expected, "{first}, {second}, {flags}");
        if !expected.is_empty() {
            assert_says(&plan, "with --no-encryption, or with `encrypt = false` under [cluster]");
        }
    }

    let alone = plan(&no_cluster("wireguard=", &[]), "--advertise-addr=127.0.0.1");
    assert_eq!(alone.hosts[0].blocked, None);
    let insisting = plan(
        &no_cluster("wireguard=", &[]),
        "--advertise-addr=127.0.0.1 encryption=on",
    );
    assert_says(&insisting, "blocked: n1 has no WireGuard");

    let mut encrypted = existing("M");
    add_host(&mut encrypted, host("n2", "wireguard="));
    assert_says(&plan(&encrypted, ""), "`netctl cluster update encryption=off`");
}

#[test]
fn a_new_cluster_encrypts_on_the_port_of_its_data_path() {
    for (facts, flags, expected) in [
        ("firewall=ufw", "", "must accept 7946/tcp, 7946/udp, 4789/udp from"),
        ("udp=1F0B", "", "join as a worker"),
        ("udp=1F0B", "encryption-port=7947", "another program holds 7947/udp"),
    ] {
        assert_says(&plan(&no_cluster("", &[facts]), flags), expected);
    }
}

#[test]
fn the_cluster_is_created_with_the_settings_that_the_plan_shows() {
    let plan = plan(&no_cluster("", &[]), "volumes=move --data-path-port=14789");
    let Some(Step::CreateCluster(cluster)) = plan.hosts[0].steps.last() else {
        panic!("{plan}");
    };
    assert_eq!(cluster.settings, plan.settings);
    assert_says(&plan, "  set volumes=move\n");
    assert_says(&plan, "  set data-path-port=14789\n");
}

#[test]
fn only_the_run_that_reaches_three_nodes_promotes() {
    for (further, expected) in [(0, ""), (1, ""), (2, "n2 n3"), (4, "n2 n3")] {
        let plan = plan(&no_cluster("", &vec![""; further]), "");
        assert_eq!(plan.promotions.join(" "), expected, "{further} further hosts");
    }

    for (roles, is_pending, new_host, expected) in [
        ("M", false, true, ""),
        ("MW", false, true, "new n2"),
        ("MM", false, true, "new"),
        ("MD", false, true, ""),
        ("MWW", false, false, ""),
        ("MWW", false, true, ""),
        ("MWW", true, false, "n2 n3"),
        ("MMW", true, false, "n3"),
        ("MMM", true, true, ""),
    ] {
        let mut observed = existing(roles);
        if is_pending {
            let cluster = observed.cluster.as_mut().unwrap();
            cluster.annotations.insert(PROMOTION_PENDING.into(), "true".into());
        }
        if new_host {
            add_host(&mut observed, host("new", ""));
        }
        let promotions = plan(&observed, "").promotions.join(" ");
        assert_eq!(promotions, expected, "{roles} {is_pending} {new_host}");
    }
}

#[test]
fn only_a_future_manager_needs_the_managers_port() {
    let plan = plan(&no_cluster("", &["tcp=0949", "", "tcp=0949"]), "");
    assert_says(&plan, "root@n2:\n  blocked: another program holds 2377/tcp");
    assert_eq!(plan.hosts[3].blocked, None);
}

#[test]
fn a_repeated_run_keeps_what_the_operator_has_chosen_since() {
    let mut observed = existing("MWW");
    add_host(&mut observed, member(2));
    add_host(&mut observed, member(3));
    change_setting(&mut observed, "volumes", "move");
    change_setting(&mut observed, "acme-email", "ops@example.com");
    observed.addresses.push("192.0.2.80".parse().unwrap());

    let flags = "--email=me@example.com --no-encryption --advertise-addr=192.0.2.1 volumes=stay 192.0.2.80";
    let plan = plan(&observed, flags);
    assert!(plan.changes_nothing(), "{plan}");
    for command in ["acme-email=me@example.com", "encryption=off", "volumes=stay"] {
        assert_says(&plan, &format!("to change that: netctl cluster update {command}\n"));
    }
    assert_says(&plan, "--advertise-addr=192.0.2.1 changes nothing");
}

#[test]
fn a_later_run_adds_a_mail_address_a_floating_address_and_a_host() {
    let mut observed = existing("MMM");
    add_host(&mut observed, host("n4", ""));
    let plan = plan(&observed, "--email=me@example.com 192.0.2.80 192.0.2.80");

    assert_eq!(Vec::from_iter(plan.settings.keys()), ["acme-email"]);
    assert_eq!(plan.addresses.len(), 1);
    assert_eq!(steps(&plan, 0), "");
    assert!(steps(&plan, 1).ends_with("with live-restore, enable netd's Docker socket, join as a worker"));
}

#[test]
fn further_hosts_share_devices_and_ports_but_no_address() {
    for (flags, expected) in [
        ("--advertise-addr=192.0.2.1", "join as a worker"),
        ("--advertise-addr=eth1", "with --advertise-addr=eth1"),
        ("--listen-addr=192.0.2.1:12377", "with --listen-addr=0.0.0.0:12377"),
        ("--listen-addr=2001:db8::1", "join as a worker"),
        ("--gossip-port=17946", "with --gossip-port=17946"),
    ] {
        let steps = steps(&plan(&no_cluster("", &[""]), flags), 1);
        assert!(steps.ends_with(expected), "{flags}: {steps}");
    }
}

#[test]
fn a_failure_that_the_doctor_finds_blocks_the_first_host() {
    let held_port = Check::LISTENERS.failed("dockerd holds 2377", "stop it");
    for (finding, flags, expected) in [
        (Check::KERNEL.failed("no VXLAN", ""), "", "blocked: no VXLAN"),
        (held_port.clone(), "", "blocked: dockerd holds 2377; hint: stop it"),
        (held_port, "--listen-addr=0.0.0.0:12377", "create the cluster"),
        (Check::NAMES.failed("no resolver", ""), "", "note: no resolver"),
        (Check::DISK.warning("it is slow", ""), "", "note: it is slow"),
    ] {
        let mut observed = no_cluster("", &[]);
        observed.findings.push(finding);
        assert_says(&plan(&observed, flags), expected);
    }
}

#[test]
fn contradictions_are_refused_before_any_login() {
    for (line, key, expected) in [
        ("setup --advertise-addr 127.0.0.1 n2", "volumes", "cannot reach"),
        ("setup --no-encryption", "encryption", "given twice"),
        ("setup --email me@example.com", "acme-email", "given twice"),
        ("setup", "foo", "is no setting"),
        ("setup", "volumes", "is not"),
        ("setup", "autolock", "does not set autolock"),
    ] {
        let request = Request {
            options: &Line::parse_from(line.split(' ')).options,
            settings: BTreeMap::from([(key.to_owned(), "on".to_owned())]),
            addresses: &[],
        };
        let message = request.check().unwrap_err().message;
        assert!(message.contains(expected), "{line}: {message}");
    }
}
