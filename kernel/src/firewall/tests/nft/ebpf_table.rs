//! The table of the eBPF data path.

use std::{
    io::ErrorKind,
    net::{IpAddr, UdpSocket},
    process::Command,
    time::Duration,
};

use ipnet::IpNet;
use overlay::Filter;

use crate::{
    firewall::{
        Firewall, FirewallError, TableState,
        ebpf_table::{compare, remove, set},
        nft::{
            batch::{open, transact},
            encode::delete_table,
            testing,
        },
        tests::{
            everything,
            world::{set_up, wire},
        },
    },
    netns::{self, Netns},
    sysctl,
    testing::{Folder, hear},
};

fn filter(pools: &[&str], outside: &[&str]) -> Filter {
    let nets = |l: &[&str]| IpNet::aggregate(&l.iter().map(|n| n.parse().unwrap()).collect());
    Filter {
        nat64: false,
        pools: nets(pools),
        claimed: nets(pools),
        foreign_devices: Default::default(),
        tunnel: Some(("198.18.0.1".parse().unwrap(), 4789)),
        tunnel_device: None,
        untracked_wireguard: None,
        outside: nets(outside),
    }
}

fn generation() -> u32 {
    testing::generation_of(&Netns::current().unwrap())
}

fn holds(filter: &Filter) -> bool {
    compare(Some(filter)).unwrap() == TableState::Equal
}

fn nft(command: &str) -> String {
    let output = Command::new("/usr/sbin/nft").arg(command).output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Writes the table, and returns the filter that it holds.
fn write_table() -> Filter {
    let wanted = filter(
        &["10.77.0.0/16", "10.99.0.0/16", "fd00:77::/64"],
        &["10.77.0.0/16", "fd00:77::/64"],
    );
    assert!(set(&wanted).unwrap());
    wanted
}

/// The sets and chains as nft prints them, sorted and without comments.
fn listing() -> Vec<String> {
    let text = nft("list table inet netd");
    let lines = text
        .lines()
        .skip(1)
        .map(|l| l.split("comment ").next().unwrap().trim_end());
    let text: String = lines.filter(|l| l.starts_with('\t')).collect();
    let mut blocks: Vec<String> = text.split_terminator("\t}").map(str::to_owned).collect();
    blocks.sort();
    blocks
}

#[test]
fn one_transaction_replaces_a_table_with_other_chains() {
    netns::run_in_new(|| {
        let wanted = write_table();
        nft("add chain inet netd former");
        let at = generation();
        assert!(set(&wanted).unwrap());
        let replaced = listing();
        assert!(holds(&wanted) && !set(&wanted).unwrap());
        assert_eq!(generation(), at + 1);

        let text = replaced.concat();
        for rule in [
            "th dport 4789 meta l4proto udp ip saddr 198.18.0.1 notrack",
            "th dport 4789 meta l4proto udp ip daddr 198.18.0.1 notrack accept",
            "ip saddr != @pools4 return",
            "iifname != \"lo\" ip saddr @claimed4 drop",
            "iifname != \"lo\" ip6 saddr @claimed6 drop",
            "meta mark 0x66000000 iifname != \"lo\" drop",
            "iifname \"nv*\" ct state invalid drop",
            "iifname \"nv*\" ip daddr @pools4 drop",
            "iifname \"nv*\" ip6 daddr @pools6 drop",
            "iifname \"nv*\" th dport 4789 meta l4proto udp drop",
            "ip saddr @outside4 iifname \"nv*\" masquerade",
            "ip6 saddr @outside6 iifname \"nv*\" masquerade",
        ] {
            assert!(text.contains(rule), "no `{rule}` in {text}");
        }

        assert!(remove().unwrap() && set(&wanted).unwrap());
        assert_eq!(replaced, listing(), "nothing of the old table is left");
    })
    .unwrap();
}

#[test]
fn each_data_path_replaces_the_table_of_the_other() {
    netns::run_in_new(|| {
        let wanted = write_table();
        let mut ipvs = Firewall::open(&Netns::current().unwrap()).unwrap();
        for _ in 0..2 {
            assert!(ipvs.apply(&everything()).unwrap());
            assert_eq!(compare(Some(&wanted)).unwrap(), TableState::Different);
            assert!(set(&wanted).unwrap() && holds(&wanted));
        }
    })
    .unwrap();
}

#[test]
fn it_is_written_once_read_back_and_repaired() {
    let folder = Folder::new("nft");
    let ns = netns::create(&folder.path().join("a")).unwrap();
    netns::run_in(&ns, || {
        assert_eq!(compare(None).unwrap(), TableState::Absent);
        assert!(!remove().unwrap());
        let one = filter(
            &[
                "10.77.0.0/16",
                "10.78.0.0/16",
                "10.99.0.0/16",
                "255.255.255.0/24",
                "fd00:77::/64",
            ],
            &["10.77.0.0/16", "fd00:77::/64"],
        );
        assert!(set(&one).unwrap());
        assert!(holds(&one));
        let at = generation();
        assert!(!set(&one).unwrap());
        assert_eq!(generation(), at, "nothing was written");

        let two = filter(&["10.77.0.0/17", "10.99.0.0/16", "fd00:78::/64", "ffff::/16"], &[]);
        assert!(set(&two).unwrap());
        assert!(holds(&two));

        for damage in [
            "flush set inet netd pools4",
            "flush chain inet netd spoof",
            "add chain inet netd foreign",
            "add chain inet netd guard { policy drop; }",
            "add table inet netd { flags dormant; }",
            "delete table inet netd",
        ] {
            nft(damage);
            assert!(!holds(&two), "{damage}");
            assert!(set(&two).unwrap());
            assert!(holds(&two));
        }
        // A new tunnel port changes the rules, and is read back.
        let moved = Filter {
            tunnel: Some(("198.18.0.1".parse().unwrap(), 4790)),
            ..two.clone()
        };
        assert!(set(&moved).unwrap());
        assert!(holds(&moved));
        // Many ranges, over several messages.
        let many = Filter {
            pools: (0..3000u32)
                .map(|i| IpNet::new(IpAddr::V4((0x0a00_0000 + i * 512).into()), 24).unwrap())
                .collect(),
            ..two
        };
        assert!(set(&many).unwrap());
        assert!(holds(&many));
        assert_eq!(many.pools.len(), 3000);
        assert!(remove().unwrap());
        assert_eq!(compare(None).unwrap(), TableState::Absent);
    })
    .unwrap();
}

#[test]
fn a_stale_generation_is_refused_and_what_is_missing_has_a_name() {
    let folder = Folder::new("nft-stale");
    let ns = netns::create(&folder.path().join("a")).unwrap();
    netns::run_in(&ns, || {
        let mut attempts = 0;
        let wrote = transact::<FirewallError>(&mut open().unwrap(), |_, _| {
            attempts += 1;
            // Only the first attempt finds something to set, which makes its generation stale.
            let raced = set(&filter(&["10.0.0.0/8"], &[]))?;
            Ok(Vec::from_iter(raced.then(|| delete_table("netd"))))
        });
        assert_eq!((wrote.unwrap(), attempts), (false, 2));
        assert!(holds(&filter(&["10.0.0.0/8"], &[])));
        let text = crate::explain(&testing::unknown_expression("guard", "CONFIG_NFT_MASQ")).to_string();
        assert!(text.contains("CONFIG_NFT_MASQ") && text.contains("hint:"), "{text}");
        assert!(!set(&filter(&["10.0.0.0/8"], &[])).unwrap(), "nothing half-made");
    })
    .unwrap();
}

const TASK: &str = "10.77.0.5";
const NODE: &str = "198.18.0.1";
const OUTSIDER: &str = "198.18.0.9";

/// task (10.77.0.5) - nv1 [node: 198.18.0.1] up0 - eth0 [outsider: 198.18.0.9], IPv4 and IPv6, all routed.
fn world(folder: &Folder) -> (Netns, Netns, Netns) {
    let [task, node, outsider] = ["task", "node", "outsider"].map(|n| netns::create(&folder.path().join(n)).unwrap());
    wire((&node, "nv1"), (&task, "eth0"));
    wire((&node, "up0"), (&outsider, "eth0"));
    set_up(&node, "nv1", &["10.77.0.1/24", "fd00:77::1/64"], &[]);
    set_up(&node, "up0", &["198.18.0.1/24", "fd18::1/64"], &[]);
    set_up(
        &task,
        "eth0",
        &["10.77.0.5/24", "fd00:77::5/64"],
        &["10.77.0.1", "fd00:77::1"],
    );
    set_up(
        &outsider,
        "eth0",
        &["198.18.0.9/24", "fd18::9/64", "10.77.0.66/32"],
        &["198.18.0.1", "fd18::1"],
    );
    netns::run_in(&node, || {
        sysctl::set("net/ipv4/ip_forward", "1").unwrap();
        sysctl::set("net/ipv6/conf/all/forwarding", "1").unwrap();
        sysctl::set("net/ipv4/conf/all/rp_filter", "0").unwrap();
        sysctl::set("net/ipv4/conf/up0/rp_filter", "0").unwrap();
    })
    .unwrap();
    (task, node, outsider)
}

fn socket(ns: &Netns, at: &str) -> UdpSocket {
    let s = netns::run_in(ns, || UdpSocket::bind(at).unwrap()).unwrap();
    s.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    s
}

/// Sends `text` and returns the source that the receiver saw.
fn pass(from: &UdpSocket, to: &UdpSocket, text: &str) -> String {
    from.send_to(text.as_bytes(), to.local_addr().unwrap()).unwrap();
    let mut buffer = [0; 64];
    let (n, source) = hear(to, &mut buffer).unwrap();
    assert_eq!(&buffer[..n], text.as_bytes());
    source.ip().to_string()
}

/// Call after a later packet has arrived, so that no timeout is needed.
fn nothing_arrived(at: &UdpSocket) {
    at.set_nonblocking(true).unwrap();
    assert_eq!(at.recv_from(&mut [0; 64]).unwrap_err().kind(), ErrorKind::WouldBlock);
    at.set_nonblocking(false).unwrap();
}

#[test]
fn tasks_reach_the_outside_by_their_nodes_address_and_are_not_reached_unasked() {
    let folder = Folder::new("nft-path");
    let (task, node, outsider) = world(&folder);
    for (t, n, o, spoofed) in [
        (TASK, NODE, OUTSIDER, Some("10.77.0.66")),
        ("fd00:77::5", "fd18::1", "fd18::9", None),
    ] {
        let at = |a: &str, port: u16| std::net::SocketAddr::new(a.parse().unwrap(), port).to_string();
        let (inside, outside) = (socket(&task, &at(t, 1000)), socket(&outsider, &at(o, 2000)));
        let open = Filter {
            pools: ["10.77.0.0/16", "fd00:77::/64"].map(|n| n.parse().unwrap()).into(),
            ..Filter::default()
        };
        // Before: routed plainly, both ways. The first packet also resolves the neighbours.
        netns::run_in(&node, remove).unwrap().unwrap();
        assert_eq!(pass(&inside, &outside, "before"), t);
        assert_eq!(pass(&outside, &inside, "unasked"), o);
        // Internal: not masqueraded.
        netns::run_in(&node, || set(&open)).unwrap().unwrap();
        let third = socket(&outsider, &at(o, 2001));
        assert_eq!(pass(&inside, &third, "internal"), t);
        // Reaching outside: by the node's address, and the answer comes back.
        netns::run_in(&node, || {
            set(&Filter {
                outside: open.pools.clone(),
                claimed: open.pools.clone(),
                ..open.clone()
            })
        })
        .unwrap()
        .unwrap();
        let fourth = socket(&outsider, &at(o, 2002));
        inside.send_to(b"out", fourth.local_addr().unwrap()).unwrap();
        let (_, seen) = hear(&fourth, &mut [0; 64]).unwrap();
        assert_eq!(seen.ip().to_string(), n, "masqueraded");
        // The unsolicited packet is dropped; the reply arrives.
        let stranger = socket(&outsider, &at(o, 3000));
        stranger.send_to(b"unasked", inside.local_addr().unwrap()).unwrap();
        fourth.send_to(b"answer", seen).unwrap();
        let mut buffer = [0; 64];
        let (length, source) = hear(&inside, &mut buffer).unwrap();
        assert_eq!(
            (&buffer[..length], source.ip().to_string().as_str()),
            (&b"answer"[..], o)
        );
        nothing_arrived(&inside);
        // A source in our pools that comes from the wire.
        if let Some(spoofed) = spoofed {
            let (liar, honest, host) = (
                socket(&outsider, &at(spoofed, 4000)),
                socket(&outsider, &at(o, 4001)),
                socket(&node, &at(n, 5000)),
            );
            liar.send_to(b"lie", host.local_addr().unwrap()).unwrap();
            assert_eq!(pass(&honest, &host, "truth"), o);
            nothing_arrived(&host);
        }
    }
}

#[test]
fn other_tables_are_not_touched() {
    let folder = Folder::new("nft-other");
    let ns = netns::create(&folder.path().join("a")).unwrap();
    testing::foreign(&ns, "foreign", None);
    netns::run_in(&ns, || {
        set(&filter(&["10.0.0.0/8"], &[])).unwrap();
        remove().unwrap();
    })
    .unwrap();
    assert!(testing::has_table(&ns, "foreign"));
}
