use std::net::Ipv4Addr;

use proptest::prelude::*;

use super::{
    port_conflicts::{RequiredPorts, check_ports_free},
    *,
};

fn here(all: &[&str]) -> Vec<LocalAddress> {
    let local = |s: &&str| {
        let (interface, address) = s.split_once('=').unwrap();
        LocalAddress {
            interface: interface.into(),
            address: address.parse().unwrap(),
        }
    };
    all.iter().map(local).collect()
}

fn addressing() -> NodeAddress {
    NodeAddress {
        advertise: None,
        interface: None,
        held: Default::default(),
        asked: None,
        port: None,
        data_path: None,
        ipv6_tunnels: None,
        listen: None,
        gossip_port: None,
        toward: None,
        seeds: Vec::new(),
        announce: None,
        discover: None,
    }
}

/// Returns `advertise data_path source` or the error message.
fn chosen(p: &NodeAddress, config: &Config, all: &[&str], way: Option<&str>) -> String {
    let way = way.map(|w| w.parse().unwrap());
    match choose(p, &p.effective(config), &here(all), way) {
        Ok(a) => format!("{} {} {}", a.advertise, a.data_path, a.source),
        Err(e) => format!("{:?}: {} | {}", e.code, e.message, e.hint),
    }
}

#[test]
fn an_address_is_found_or_all_are_listed() {
    let asked = |at: &str| NodeAddress {
        asked: Some(at.parse().unwrap()),
        ..addressing()
    };
    let joining = NodeAddress {
        toward: Some("198.51.100.9".parse().unwrap()),
        ..addressing()
    };
    let was = |a: &str, i: &str| NodeAddress {
        advertise: Some(a.parse().unwrap()),
        interface: Some(i.into()),
        ..addressing()
    };
    let two = ["eth0=198.51.100.1", "eth1=10.0.0.1"];
    let six = ["eth0=2001:db8::1", "eth0=198.51.100.1"];
    for (p, all, way, want) in [
        (
            addressing(),
            &["eth0=198.51.100.1"][..],
            None,
            "198.51.100.1 198.51.100.1 198.51.100.1",
        ),
        (addressing(), &six, None, "198.51.100.1 198.51.100.1 198.51.100.1"),
        (
            addressing(),
            &["eth0=198.51.100.1", "docker0=172.17.0.1", "br-12ab=172.18.0.1"],
            None,
            "198.51.100.1 198.51.100.1 198.51.100.1",
        ),
        (
            addressing(),
            &two,
            None,
            "Ambiguous: this host has several addresses: 198.51.100.1 (eth0), 10.0.0.1 (eth1) | --advertise-addr 198.51.100.1\n--advertise-addr 10.0.0.1",
        ),
        (
            addressing(),
            &[],
            None,
            "Conflict: this host has no IPv4 address that others could use; it has: none",
        ),
        // Configured explicitly.
        (asked("10.0.0.1"), &two, None, "10.0.0.1 10.0.0.1 10.0.0.1"),
        (asked("eth1"), &two, None, "10.0.0.1 10.0.0.1 10.0.0.1"),
        (
            asked("eth9"),
            &two,
            None,
            "Invalid: \"eth9\" is no device of this host with an address | one of: 198.51.100.1 (eth0)",
        ),
        // Behind NAT: the others see another address, packets leave with one of ours.
        (
            asked("203.0.113.7"),
            &two,
            Some("10.0.0.1"),
            "203.0.113.7 203.0.113.7 10.0.0.1",
        ),
        (
            asked("203.0.113.7"),
            &two[..1],
            None,
            "203.0.113.7 203.0.113.7 198.51.100.1",
        ),
        (
            asked("203.0.113.7"),
            &two,
            None,
            "Ambiguous: this host has several addresses",
        ),
        // A joining node uses the address that routes to the manager.
        (joining.clone(), &two, Some("10.0.0.1"), "10.0.0.1 10.0.0.1 10.0.0.1"),
        (joining, &two, None, "Ambiguous: this host has several addresses"),
        // The previous address stays; a replaced one is sought on the same interface.
        (
            was("10.0.0.1", "eth1"),
            &two,
            Some("198.51.100.1"),
            "10.0.0.1 10.0.0.1 10.0.0.1",
        ),
        (
            was("10.0.0.9", "eth1"),
            &two,
            Some("198.51.100.1"),
            "10.0.0.1 10.0.0.1 10.0.0.1",
        ),
        (was("10.0.0.9", "eth7"), &two, None, "10.0.0.1 10.0.0.1 10.0.0.1"),
        (
            was("10.0.0.9", "wg0"),
            &two[..1],
            Some("198.51.100.1"),
            "Conflict: wg0 has lost this node's address 10.0.0.9",
        ),
    ] {
        let got = chosen(&p, &Config::default(), all, way);
        assert!(got.starts_with(want), "{p:?} on {all:?}:\n{got}\nwanted\n{want}");
    }
}

#[test]
fn the_data_path_may_have_its_own() {
    let two = ["eth0=198.51.100.1", "eth1=10.0.0.1"];
    let mut config = Config::default();
    config.datapath.address = Some("eth1".parse().unwrap());
    // With no other hint, the data-path address is also advertised.
    assert_eq!(chosen(&addressing(), &config, &two, None), "10.0.0.1 10.0.0.1 10.0.0.1");
    config.cluster.advertise = Some("198.51.100.1".parse().unwrap());
    assert_eq!(
        chosen(&addressing(), &config, &two, None),
        "198.51.100.1 10.0.0.1 10.0.0.1"
    );
    let six = ["eth0=2001:db8::1", "eth1=10.0.0.1"];
    config.cluster.advertise = Some("eth0".parse().unwrap());
    assert_eq!(
        chosen(&addressing(), &config, &six, None),
        "2001:db8::1 10.0.0.1 10.0.0.1"
    );
    // Flags override the configuration.
    let flags = NodeAddress {
        data_path: Some("198.51.100.1".parse().unwrap()),
        ..addressing()
    };
    config.cluster.advertise = None;
    assert_eq!(
        chosen(&flags, &config, &two, None),
        "198.51.100.1 198.51.100.1 198.51.100.1"
    );
}

#[test]
fn a_host_may_use_ipv6() {
    let only = ["eth0=2001:db8::1"];
    let both = ["eth0=2001:db8::1", "eth0=198.51.100.1"];
    let toward = |manager: &str| NodeAddress {
        toward: Some(manager.parse().unwrap()),
        ..addressing()
    };
    let asked = |at: &str| NodeAddress {
        asked: Some(at.parse().unwrap()),
        ..addressing()
    };
    let was = |a: &str| NodeAddress {
        advertise: Some(a.parse().unwrap()),
        interface: Some("eth0".into()),
        ..addressing()
    };
    let all_six = "2001:db8::1 2001:db8::1 2001:db8::1";
    let all_four = "198.51.100.1 198.51.100.1 198.51.100.1";
    let config = Config::default();
    for (p, all, way, want) in [
        (addressing(), &only[..], None, all_six),
        (addressing(), &both, None, all_four),
        (
            addressing(),
            &["eth0=2001:db8::1", "eth0=2001:db8::2"],
            None,
            "Ambiguous: this host has several addresses: 2001:db8::1 (eth0), 2001:db8::2 (eth0) | --advertise-addr 2001:db8::1\n",
        ),
        (
            addressing(),
            &["docker0=fd00::1"],
            None,
            "Conflict: this host has no IPv4 address",
        ),
        // A joining node uses the manager's address family if it can.
        (toward("2001:db8::9"), &both, Some("2001:db8::1"), all_six),
        (toward("198.51.100.9"), &both, Some("198.51.100.1"), all_four),
        (
            toward("2001:db8::9"),
            &["eth0=2001:db8::1", "eth1=2001:db8::2"],
            Some("2001:db8::2"),
            "2001:db8::2 2001:db8::2 2001:db8::2",
        ),
        (toward("198.51.100.9"), &only, None, all_six),
        // The previous address stays.
        (was("2001:db8::1"), &both, None, all_six),
        (was("198.51.100.1"), &both, None, all_four),
        // Its address is gone for a moment: with one of the other family it would reach nobody.
        (
            was("198.51.100.9"),
            &only,
            None,
            "Conflict: this host has no IPv4 address",
        ),
        // Configured explicitly.
        (asked("2001:db8::1"), &both, None, all_six),
        (asked("198.51.100.1"), &both, None, all_four),
        (asked("eth0"), &only, None, all_six),
        (asked("eth0"), &both, None, all_four),
        // Behind IPv6 prefix translation.
        (
            asked("2001:db8:7::1"),
            &both,
            Some("198.51.100.1"),
            "2001:db8:7::1 2001:db8:7::1 2001:db8::1",
        ),
        (
            asked("2001:db8:7::1"),
            &["eth0=198.51.100.1"],
            None,
            "Conflict: this host has no IPv6 address that others could use; it has: 198.51.100.1 (eth0)",
        ),
    ] {
        let got = chosen(&p, &config, all, way);
        assert!(got.starts_with(want), "{p:?} on {all:?}:\n{got}\nwanted\n{want}");
    }
    let mut by_device = Config::default();
    by_device.datapath.address = Some("eth0".parse().unwrap());
    by_device.cluster.advertise = Some("198.51.100.1".parse().unwrap());
    let two = ["eth1=198.51.100.1", "eth0=2001:db8::1"];
    assert_eq!(
        chosen(&addressing(), &by_device, &two, None),
        "198.51.100.1 2001:db8::1 2001:db8::1"
    );
}

#[test]
fn the_tunnel_takes_the_clusters_family_from_the_same_device() {
    let stored = br#"{"advertise":"198.51.100.1","ipv6_tunnels":true}"#;
    let p: NodeAddress = serde_json::from_slice(stored).unwrap();
    let all = ["eth0=198.51.100.1", "eth1=2001:db8:1::1", "eth0=2001:db8::1"];
    for (configured, here, want) in [
        (None, &all[..], "2001:db8::1"),
        (Some("eth0"), &all[..], "2001:db8::1"),
        (Some("198.51.100.1"), &all[..], "198.51.100.1"),
        (None, &all[..2], "198.51.100.1"),
    ] {
        let mut config = Config::default();
        config.datapath.address = configured.map(|a| a.parse().unwrap());
        assert_eq!(chosen(&p, &config, here, None), format!("198.51.100.1 {want} {want}"));
    }
}

#[test]
fn a_loopback_address_needs_no_other() {
    let two = ["eth0=198.51.100.1", "eth1=203.0.113.1"];
    for (asked, all, way, want) in [
        (
            "127.0.0.1",
            &two[..],
            Some("203.0.113.1"),
            "127.0.0.1 127.0.0.1 203.0.113.1",
        ),
        ("::1", &two[..], None, "::1 ::1 198.51.100.1"),
        ("lo", &["docker0=172.17.0.1"][..], None, "127.0.0.1 127.0.0.1 127.0.0.1"),
        ("lo", &["lo=192.0.2.9"][..], None, "192.0.2.9 192.0.2.9 192.0.2.9"),
    ] {
        let p = NodeAddress {
            asked: Some(asked.parse().unwrap()),
            ..addressing()
        };
        assert_eq!(chosen(&p, &Config::default(), all, way), want);
    }
}

#[test]
fn only_an_address_that_the_host_had_is_lost() {
    for (asked, hint) in [
        ("198.51.100.1", Some("netctl cluster advertise 198.51.100.9")),
        ("203.0.113.7", None),
        ("eth0", None),
        ("127.0.0.1", None),
    ] {
        let mut p = NodeAddress {
            asked: Some(asked.parse().unwrap()),
            ..addressing()
        };
        let config = p.effective(&Config::default());
        let mut problem = None;
        // The second start with the new address still knows.
        for own in ["eth0=198.51.100.1", "eth0=198.51.100.9", "eth0=198.51.100.9"] {
            let now = choose(&p, &config, &here(&[own]), None).unwrap();
            p.record(&now);
            problem = now.problem;
        }
        assert_eq!(
            problem.as_ref().map(|problem| problem.remedies[0].as_str()),
            hint,
            "{asked}"
        );
    }
}

#[test]
fn the_last_address_may_be_ipv6() {
    let was = NodeAddress {
        advertise: Some("2001:db8::1".parse().unwrap()),
        ..addressing()
    };
    let mut config = Config::default();
    let last = was.last_known(&config).unwrap();
    assert_eq!(last.data_path, last.advertise);
    config.datapath.address = Some("198.51.100.1".parse().unwrap());
    let last = was.last_known(&config).unwrap();
    assert_eq!(
        (last.advertise.is_ipv6(), last.data_path),
        (true, "198.51.100.1".parse().unwrap())
    );
}

#[test]
fn ports_of_others_and_ours() {
    let p = NodeAddress {
        asked: Some("203.0.113.7".parse().unwrap()),
        port: Some(12377),
        gossip_port: Some(17946),
        listen: Some("198.51.100.1:2378".parse().unwrap()),
        ..addressing()
    };
    let config = p.effective(&Config::default());
    let now = choose(&p, &config, &here(&["eth0=198.51.100.1"]), None).unwrap();
    assert_eq!(config.cluster.listen, "198.51.100.1:2378".parse().unwrap());
    assert_eq!(now.rpc, "203.0.113.7:12377".parse().unwrap());
    assert_eq!(now.gossip, "203.0.113.7:17946".parse().unwrap());
}

#[test]
fn what_is_typed_is_read_or_refused() {
    for (text, want) in [
        ("198.51.100.1", "198.51.100.1 None"),
        ("198.51.100.1:2377", "198.51.100.1 Some(2377)"),
        ("2001:db8::1", "2001:db8::1 None"),
        ("[2001:db8::1]:2377", "2001:db8::1 Some(2377)"),
        ("[2001:db8::1]", "neither"),
        ("eth0", "eth0 None"),
        ("eth0.7:2377", "eth0.7 Some(2377)"),
        ("eth0:x", "no port"),
        ("eth0:0", "no port"),
        ("198.51.100.256", "neither"),
        ("0.0.0.0", "no address of one host"),
        ("224.0.0.1", "no address of one host"),
        ("fe80::1", "no address of one host"),
        ("", "neither"),
        ("a-name-that-is-too-long", "neither"),
        ("::ffff:198.51.100.1", "198.51.100.1 None"),
    ] {
        let got = match text.parse::<ListenAddress>() {
            Ok(s) => format!("{} {:?}", s.at, s.port),
            Err(e) => e.why.to_owned(),
        };
        assert!(got.contains(want), "{text:?}: {got}");
    }
    assert_eq!(parse_listen_address("0.0.0.0:9").unwrap().port, Some(9));
    assert_eq!(parse_listen_address("::").unwrap().port, None);
}

#[test]
fn a_place_survives_on_disk() {
    let p = NodeAddress {
        advertise: Some("198.51.100.1".parse().unwrap()),
        asked: Some("eth0".parse().unwrap()),
        ..addressing()
    };
    let json = serde_json::to_vec(&p).unwrap();
    assert_eq!(serde_json::from_slice::<NodeAddress>(&json).unwrap(), p);
    // A stored file may have the address alone.
    let old: NodeAddress = serde_json::from_str(r#"{"advertise":"198.51.100.1"}"#).unwrap();
    assert_eq!(old.advertise, p.advertise);
}

#[test]
fn whoever_holds_a_port_is_named() {
    use kernel::netns;
    let folder = std::env::temp_dir().join(format!("netd-ports-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    let paths = [folder.join("here"), folder.join("there")];
    let [ns, other] = paths.clone().map(|p| netns::create(&p).unwrap());
    let ip = |line: String| {
        let out = std::process::Command::new("ip")
            .args(line.split_whitespace())
            .output()
            .unwrap();
        assert!(out.status.success(), "ip {line}: {out:?}");
    };
    let told = || match check_ports_free(&RequiredPorts {
        rpc: Some("198.51.100.1:2377".parse().unwrap()),
        gossip: 7946,
        vxlan: Some(4789),
        sandboxes: folder.clone(),
        wireguard_namespace: folder.join("tunnel"),
    }) {
        Ok(()) => String::new(),
        Err(e) => format!("{}\n{}", e.message, e.hint),
    };
    netns::run_in(&ns, || {
        ip("link set lo up".into());
        assert_eq!(told(), "");
        // A listener on another address does not conflict, except on the gossip port.
        let elsewhere = std::net::TcpListener::bind("127.0.0.1:2377").unwrap();
        assert_eq!(told(), "");
        drop(elsewhere);
        let tcp = std::net::TcpListener::bind("[::]:2377").unwrap();
        let udp = std::net::UdpSocket::bind("127.0.0.1:7946").unwrap();
        let said = told();
        let pid = std::process::id();
        assert!(said.contains("the managers' port 2377/tcp is held by"), "{said}");
        assert!(said.contains(&format!("(pid {pid}) on [::]:2377")), "{said}");
        assert!(said.contains("gossip's port 7946/udp is held by"), "{said}");
        assert!(
            said.ends_with("--listen-addr 0.0.0.0:12377\n--gossip-port 17946"),
            "{said}"
        );
        drop((tcp, udp));
        ip("link add vx0 type vxlan id 256 dstport 4789".into());
        let said = told();
        assert!(said.contains("4789/udp is held by the VXLAN device vx0"), "{said}");
        assert!(said.contains("--data-path-port 14789\n"), "{said}");
    })
    .unwrap();
    // As dockerd does: move the device to another namespace, while its socket stays.
    netns::run_in(&ns, || {
        ip("link set vx0 up".into());
        ip(format!("link set vx0 netns {}", paths[1].display()));
    })
    .unwrap();
    netns::run_in(&other, || ip("link set vx0 up".into())).unwrap();
    let said = netns::run_in(&ns, told).unwrap();
    assert!(
        said.contains("4789/udp is held by a VXLAN device in another namespace"),
        "{said}"
    );
    // A device in a sandbox is netd's own leftover, which is removed or adopted.
    let sandbox = folder.join("net-256");
    let own = netns::create(&sandbox).unwrap();
    netns::run_in(&other, || {
        ip(format!("link set vx0 netns {} name nx256", sandbox.display()));
    })
    .unwrap();
    netns::run_in(&own, || ip("link set nx256 up".into())).unwrap();
    assert_ne!(netns::run_in(&ns, told).unwrap(), "", "a device of another maker");
    netns::run_in(&own, || {
        let alias = overlay::names::tunnel_alias(256.try_into().unwrap());
        ip(format!("link set nx256 alias {alias}"));
    })
    .unwrap();
    assert_eq!(netns::run_in(&ns, told).unwrap(), "");
    drop((ns, other, own));
    for p in paths.iter().chain([&sandbox]) {
        netns::remove(p).unwrap();
    }
    std::fs::remove_dir_all(&folder).unwrap();
}

proptest! {
    #[test]
    fn no_text_is_a_panic(text in ".{0,40}") {
        let _ = text.parse::<ListenAddress>();
        let _ = parse_listen_address(text.as_str());
    }

    #[test]
    fn what_is_shown_reads_back(a in any::<u32>(), name in "[a-z][a-z0-9]{0,14}") {
        for w in [format!("{}", Ipv4Addr::from(a)), name] {
            if let Ok(w) = w.parse::<AddressName>() {
                prop_assert_eq!(w.to_string().parse::<AddressName>(), Ok(w));
            }
        }
    }
}
