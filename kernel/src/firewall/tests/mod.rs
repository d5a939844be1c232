//! Tests both firewall backends on the real kernel, in private namespaces.

mod allow_lists;
mod apply;
mod foreign_rules;
mod marking;
mod matches;
mod nft;
mod traffic;
mod uplinks;
mod world;

use std::{collections::BTreeSet, net::IpAddr, path::Path, process::Command};

use ipnet::IpNet;
use mesh::{
    lower::ipvs::MARK_BASE,
    rules::{Allow, Destination, HostNetwork, HostRules, Published, Rules, SandboxRules, Transport},
};

use super::{Firewall, FirewallBackend, FirewallError, FirewallKind, iptables::Iptables};
use crate::{
    netns::{self, Netns},
    testing::{Folder, hear},
};

const BOTH: [FirewallKind; 2] = [FirewallKind::Nftables, FirewallKind::Iptables];

/// The backends that this kernel supports.
fn kinds() -> Vec<FirewallKind> {
    let kind = Firewall::open(&Netns::current().unwrap()).unwrap().kind();
    BOTH.into_iter()
        .filter(|k| kind == FirewallKind::Nftables || *k == FirewallKind::Iptables)
        .collect()
}

fn has_nftables() -> bool {
    kinds().contains(&FirewallKind::Nftables)
}

/// A firewall with a private xtables lock, so that it does not contend with other programs.
fn firewall(ns: &Netns, kind: FirewallKind, folder: &Folder) -> Firewall {
    match kind {
        FirewallKind::Nftables => Firewall::open_as(ns, kind).unwrap(),
        FirewallKind::Iptables => Firewall {
            netns: ns.try_clone().unwrap(),
            backend: FirewallBackend::Iptables(Iptables::with_lock(lock(folder))),
            missing_feature: None,
        },
    }
}

fn lock(folder: &Folder) -> std::path::PathBuf {
    folder.path().join("lock")
}

/// Somebody else's iptables command, in a namespace.
fn iptables(ns: &Netns, folder: &Folder, command: &str) -> String {
    let mut words = command.split(' ');
    let program = Path::new("/usr/sbin").join(words.next().unwrap());
    let output = netns::run_in(ns, || {
        Command::new(program)
            .args(words)
            .env("XTABLES_LOCKFILE", lock(folder))
            .output()
            .unwrap()
    })
    .unwrap();
    assert!(
        output.status.success(),
        "{command}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

fn ip(a: &str) -> IpAddr {
    a.parse().unwrap()
}

fn nets(all: &[&str]) -> BTreeSet<IpNet> {
    all.iter().map(|n| n.parse().unwrap()).collect()
}

fn published(transport: Transport, port: u16) -> Published {
    Published {
        transport,
        port,
        on: None,
        v4: Some("10.128.0.2".parse().unwrap()),
        v6: Some("fd00:80::2".parse().unwrap()),
        target: 80,
        allow: Allow::All,
        masquerade: false,
    }
}

fn host(ports: impl IntoIterator<Item = Published>) -> HostRules {
    HostRules {
        nat64_device: None,
        open_link_local: Default::default(),
        link_local_resolvers: Default::default(),
        closed_metadata: Default::default(),
        forwarding: Default::default(),
        proxy: None,
        egress: Default::default(),
        addresses: Default::default(),
        tunnel: Some((ip("198.18.0.1"), 4789)),
        tunnel_device: None,
        wireguard: None,
        members: [ip("198.18.0.10")].into(),
        prefix: "nvh".into(),
        claimed: nets(&["10.128.0.0/17", "fd00:80::/65"]).into_iter().collect(),
        networks: BTreeSet::from([HostNetwork {
            hairpin_sources: Vec::new(),
            mtu: 1450,
            device: "nvh100".into(),
            pools: nets(&["10.128.0.0/16", "fd00:80::/64"]).into_iter().collect(),
            outside: true,
        }]),
        v4: Some("198.18.0.1".parse().unwrap()),
        v6: Some("fd18::1".parse().unwrap()),
        answers: Default::default(),
        published: ports.into_iter().collect(),
        ranges: BTreeSet::new(),
    }
}

/// Every kind of rule and list that there is.
fn everything() -> Rules {
    host([
        published(Transport::Tcp, 8080),
        published(Transport::Udp, 8080),
        published(Transport::Sctp, 3868),
        Published {
            allow: Allow::Only(nets(&["198.18.0.0/24", "0.0.0.0/1", "fd18::/64"])),
            masquerade: true,
            ..published(Transport::Tcp, 8443)
        },
        Published {
            on: Some(BTreeSet::from([ip("198.18.0.7"), ip("fd18::7")])),
            allow: Allow::Only(nets(&["198.18.9.0/24", "fd18:9::/64"])),
            ..published(Transport::Tcp, 8444)
        },
        Published {
            allow: Allow::Only(nets(&["0.0.0.0/0", "::/0"])),
            ..published(Transport::Udp, 8445)
        },
    ])
    .rules()
}

fn sandbox(services: u32) -> SandboxRules {
    let mark = |i: u32| {
        let destination = Destination {
            address: IpAddr::V4((0x0a80_0002 + i).into()),
            transport: [Transport::Tcp, Transport::Udp, Transport::Sctp][(i % 3) as usize],
            port: Some(80),
        };
        (destination, MARK_BASE + 1 + i)
    };
    let any = Destination {
        address: ip("fd00:80::2"),
        transport: Transport::Tcp,
        port: None,
    };
    SandboxRules {
        prefix: "nv".into(),
        up: "nvup".into(),
        is_vacant: false,
        ranges: Default::default(),
        kept: Default::default(),
        marks: (0..services).map(mark).chain([(any, MARK_BASE + 0x1000)]).collect(),
    }
}
