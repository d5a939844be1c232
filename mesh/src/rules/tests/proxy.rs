//! The host's rules for the HTTPS proxy.

use std::net::{Ipv4Addr, SocketAddrV4};

use super::*;

/// A host whose proxy reaches one port on each of `count` networks.
fn with_routes(count: u8) -> HostRules {
    let vips = (0..count).map(|network| Ipv4Addr::new(10, network, 0, 2));
    let proxy = ProxyRules {
        device: "nvh100".into(),
        sources: [Ipv4Addr::new(10, 128, 16, 1)].into(),
        ports: vips.map(|vip| (SocketAddrV4::new(vip, 8080), vip)).collect(),
    };
    HostRules {
        proxy: Some(proxy),
        ..host()
    }
}

#[test]
fn each_rule_names_the_proxys_device_and_address() {
    let mut host = with_routes(1);
    let former_vip = "10.7.0.2:8080".parse().unwrap();
    let proxy = host.proxy.as_mut().unwrap();
    proxy.ports.insert(former_vip, Ipv4Addr::new(10, 0, 0, 2));

    let text = iptables::format_tables(&iptables::build_tables(&host.rules()));
    let lines = text
        .lines()
        .filter(|line| line.starts_with("-A") && !line.contains("--comment"));
    assert_eq!(
        Vec::from_iter(lines.filter(|line| line.contains("ROUTED"))),
        [
            "-A NETD-POSTROUTING -s 10.128.16.1/32 -i nvh100 -j NETD-ROUTED",
            "-A NETD-PREROUTING -s 10.128.16.1/32 -i nvh100 -j NETD-REROUTED",
            "-A NETD-REROUTED -d 10.7.0.2/32 -p tcp -m tcp --dport 8080 -j DNAT --to-destination 10.0.0.2:8080",
            "-A NETD-ROUTED -d 10.0.0.2/32 -p tcp -m tcp --dport 8080 -j ACCEPT",
            "-A NETD-FORWARD -s 10.128.16.1/32 -i nvh100 -o nvh+ -j NETD-ROUTED",
            "-A NETD-ROUTED -d 10.0.0.2/32 -p tcp -m tcp --dport 8080 -j ACCEPT",
        ]
    );
}

#[test]
fn further_routes_change_only_lists() {
    let few = with_routes(1).rules();
    let many = with_routes(200).rules();
    assert_eq!(few.chains, many.chains);
    assert_eq!(many.lists["routed"].entries.len(), 200);
}
