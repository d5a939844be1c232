//! Each row has the facts of a host as `observe.sh` prints them, the flags, and the result.

use clap::Parser;

use super::*;

const FRESH: &str =
    "system=Linux kernel=6.1.0-9 arch=x86_64 name=n2 systemd=yes format=tar.gz free_prefix=/usr/local docker=plain";
/// Abbreviations of facts.
const STATES: [(&str, &str); 4] = [
    (
        "MEMBER",
        r#"RUNNING identity=yes docker=set-up status={"me":3,"cluster":"ours"}"#,
    ),
    ("RUNNING", r#"INSTALLED status={"me":null,"cluster":""}"#),
    ("INSTALLED", "bin=/opt/x/bin release=1.4.0 installed_from=tar.gz"),
    ("SWARM", "swarm=yes tcp=0949 tcp=1F0A udp=1F0A udp=12B5"),
];
const ARM: &str =
    "--package netd-1.4.0-aarch64-linux.tar.gz --package netd_1.4.0-1_arm64.deb --package netd-1.4.0-1.aarch64.rpm";

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    options: Options,
}

fn plan_with(hosts: &[&str], flags: &str, change: fn(&mut Cluster, &mut OwnFiles)) -> Plan {
    let node = |id, name: &str, role| Node {
        id: serde_json::from_str(id).unwrap(),
        name: name.into(),
        role,
        is_promotable: role == Role::Worker,
    };
    let mut cluster = Cluster {
        id: "ours".into(),
        nodes: vec![node("1", "n1", Role::Manager), node("3", "n3", Role::Worker)],
        settings: Default::default(),
        encryption: Encryption::Off,
        annotations: Default::default(),
        data_path_port: 4789,
        manager_name: "n1".into(),
        manager: "192.0.2.1:2377".parse().unwrap(),
        gossip_port: 7946,
        release: Release(1, 4, 0),
        has_docker: true,
    };
    let mut own_files = OwnFiles {
        release: Some(cluster.release),
        arch: "x86_64",
        missing_program: None,
        has_docker_programs: true,
    };
    change(&mut cluster, &mut own_files);
    let observed = hosts.iter().map(|facts| {
        let mut facts = STATES.iter().fold(format!("{FRESH} {facts}"), |text, (short, long)| {
            text.replace(short, long)
        });
        if facts.contains("NO_TAR") {
            facts = facts.replace("format=tar.gz", "");
        }
        ("host".to_owned(), Ok(Host::parse(&facts.replace(' ', "\n"))))
    });
    let planner = Planner {
        cluster: &cluster,
        options: &Line::parse_from(format!("add host {flags}").split_whitespace()).options,
        own_files: &own_files,
        future_managers: &[],
    };
    planner.plan(&Vec::from_iter(observed))
}

fn plan(facts: &str, flags: &str) -> Plan {
    plan_with(&[facts], flags, |_, _| {})
}

#[track_caller]
fn assert_says(plan: &Plan, text: &str) {
    assert!(plan.to_string().contains(text), "no `{text}` in:\n{plan}");
}

#[test]
fn a_host_gets_only_the_missing_steps() {
    #[rustfmt::skip]
    let rows = [
        ("", "", "install this host's netd in /usr/local, enable and start netd, set up Docker with live-restore, join as a worker"),
        ("INSTALLED idle_units=yes", "", "enable and start netd, set up Docker with live-restore, join as a worker"),
        ("RUNNING systemd=", "--manager", "set up Docker with live-restore, join as a manager"),
        ("RUNNING release=1.10.0", "--no-docker", "join as a worker"),
        ("RUNNING docker=", "--no-docker --behind-nat", "join as a worker with --behind-nat"),
        ("MEMBER", "", ""),
        ("MEMBER release=1.3.0", "", ""),
        ("MEMBER docker=plain", "", "set up Docker with live-restore"),
        ("MEMBER docker=plain swarm=yes", "", "set up Docker"),
        ("RUNNING live_restore=false", "", "set up Docker, join as a worker"),
        ("MEMBER docker=plain", "--no-docker", ""),
        ("MEMBER", "--manager", "promote to a manager"),
        (r#"MEMBER status={"me":1,"cluster":"ours"}"#, "--manager", ""),
    ];
    for (facts, flags, expected) in rows {
        let host = plan(facts, flags).hosts.remove(0);
        let steps = Vec::from_iter(host.steps.iter().map(Step::to_string)).join(", ");
        assert_eq!((steps.as_str(), host.blocked), (expected, None), "{facts} {flags}");
    }
}

#[test]
fn the_files_fit_the_host() {
    #[rustfmt::skip]
    let rows = [
        ("format=deb", "this host's netd in /usr/local"),
        ("kernel=5.14.0-503.el9 free_prefix=/opt/netd", "this host's netd in /opt/netd"),
        ("RUNNING release=1.3.0", "this host's netd in /opt/x"),
        ("INSTALLED release=", "this host's netd in /opt/x"),
        ("arch=aarch64", "netd-1.4.0-aarch64-linux.tar.gz in /usr/local"),
        ("arch=aarch64 format=deb", "netd_1.4.0-1_arm64.deb in /usr"),
        ("arch=aarch64 format=rpm", "netd-1.4.0-1.aarch64.rpm in /usr"),
        ("arch=aarch64 format=deb RUNNING release=1.3.0", "netd-1.4.0-aarch64-linux.tar.gz in /opt/x"),
    ];
    for (facts, files) in rows {
        assert_says(&plan(facts, ARM), &format!("install {files}\n"));
    }
}

#[test]
fn a_host_without_tar_gets_it_from_its_package_manager() {
    let without_tar = |facts: &str, flags: &str| plan(&format!("NO_TAR format=rpm {facts}"), flags);
    assert_says(
        &without_tar("package_manager=dnf", ""),
        ":\n  install tar and gzip with dnf\n  install this host's netd",
    );
    // The .rpm depends on tar.
    assert_says(
        &without_tar("package_manager=dnf", "--package netd-1.4.0-1.x86_64.rpm"),
        ":\n  install netd-1.4.0-1.x86_64.rpm",
    );
    assert_says(&without_tar("", ""), "blocked: it lacks tar or gzip");
    assert_says(
        &without_tar("RUNNING release=1.3.0", ""),
        "blocked: it lacks tar or gzip",
    );
}

#[test]
fn an_unfit_host_gets_a_reason_and_no_step() {
    #[rustfmt::skip]
    let rows = [
        ("system=FreeBSD", "", "it runs FreeBSD"),
        ("kernel=5.10.0-8", "", "Linux 5.10.0-8"),
        ("arch=armv7l", "", "does not run on armv7l"),
        ("arch=aarch64 format=deb", "", "--package netd_1.4.0-1_arm64.deb"),
        ("systemd=", "", "no systemd"),
        ("docker=", "", "--no-docker"),
        ("name=n3", "", "netctl node rm"),
        ("udp=1F0A", "", "another program holds 7946/udp"),
        ("SWARM", "--manager", "swarm holds 7946/tcp, 7946/udp, 4789/udp, 2377/tcp"),
        ("SWARM", "--gossip-port 17946", "swarm holds 4789/udp;"),
        ("", "--package netd-1.3.0-x86_64-linux.tar.gz", "the package is 1.3.0"),
        ("RUNNING release=1.3.0 installed_from=rpm", "", "--package netd-1.4.0-1.x86_64.rpm"),
        ("RUNNING release=1.1.0 installed_from=", "", "by hand"),
        ("INSTALLED", "", "does not answer"),
        ("identity=yes", "", "belongs to a cluster"),
        (r#"MEMBER status={"me":3,"cluster":"other"}"#, "", "another cluster"),
        (r#"MEMBER status={"me":9,"cluster":"ours"}"#, "", "was removed"),
    ];
    for (facts, flags, reason) in rows {
        let plan = plan(facts, flags);
        assert_says(&plan, reason);
        assert_says(&plan, "; hint: ");
        assert_eq!(plan.hosts[0].steps, [], "{facts}");
    }
    assert_says(&plan_with(&["", ""], "", |_, _| {}), "blocked: host is named n2 too");
}

#[test]
fn a_new_host_must_protect_its_tunnel_as_the_cluster_does() {
    let encrypted = |facts| {
        plan_with(&[facts], "", |cluster, _| {
            cluster.encryption = Encryption::On { port: 4789 }
        })
    };
    assert_says(
        &encrypted(""),
        "blocked: it has neither WireGuard's module nor wireguard-go",
    );
    assert_says(&encrypted(""), "cluster update encryption=off encryption-port=7947");
    assert_says(&encrypted("wireguard=yes"), "join as a worker");
    assert_says(&encrypted("MEMBER"), "nothing to do");

    let on_vpn = |flags| {
        plan_with(&["vpn=wg0"], flags, |cluster, _| {
            cluster.encryption = Encryption::Waived
        })
    };
    assert_says(&on_vpn(""), "blocked: it names no VPN device");
    assert_says(&on_vpn("--data-path-addr wg0"), "join as a worker");
}

#[test]
fn notes_name_what_stays_as_it_is() {
    assert_says(&plan("", ARM), "no host gets netd_1.4.0-1_arm64.deb");
    assert_says(&plan("firewall=ufw", ""), "ufw is on, and must accept 7946/tcp");
    assert_says(&plan("MEMBER release=1.3.0", ""), "it keeps netd 1.3.0");
    assert_says(&plan("MEMBER", "--gossip-port 9"), "--gossip-port=9 changes nothing");
}

#[test]
fn the_manager_sets_ports_release_and_the_need_for_docker() {
    let beside_swarm = plan_with(&["SWARM"], "--manager", |cluster, _| {
        cluster.manager.set_port(12377);
        (cluster.gossip_port, cluster.data_path_port) = (17946, 14789);
    });
    assert_says(&beside_swarm, "with --listen-addr=0.0.0.0:12377 --gossip-port=17946");
    let newer = plan_with(&[""], "", |cluster, _| cluster.release = Release(1, 5, 0));
    assert_says(&newer, "--package netd-1.5.0-x86_64-linux.tar.gz");
    let laptop = plan_with(&[""], "", |_, own| own.missing_program = Some("/bin/netd".into()));
    assert_says(&laptop, "blocked: /bin/netd is missing here");
    let processes = plan_with(&["docker="], "", |cluster, _| cluster.has_docker = false);
    assert_says(&processes, "join as a worker");
}
