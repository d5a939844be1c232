//! The tables of the eBPF data path. A changed comment in a snapshot makes every node rebuild that table once.

use model::Proto;

use super::*;
use crate::filtered_ports::FilteredPort;

fn veths() -> Device {
    Device::prefix_except("nv", &["eth0".to_owned(), "nvme0".to_owned()].into())
}

fn plain_node() -> EbpfHostRules {
    EbpfHostRules {
        tunnel: Some(TunnelRules {
            address: ip("198.18.0.1"),
            port: 4789,
            device: None,
        }),
        wireguard: None,
        subnets: SubnetRules {
            devices: Device::prefix("nv"),
            pools: Vec::from_iter(nets(&["10.128.0.0/16", "10.129.0.0/16", "fd00:80::/64"])),
            claimed: host().claimed,
            outside: Vec::from_iter(nets(&["10.128.0.0/16", "fd00:80::/64"])),
        },
        nat64_device: None,
        filter_device: "nvh0".to_owned(),
    }
}

#[test]
fn the_rules_of_a_plain_node() {
    insta::assert_snapshot!("plain", plain_node().table().to_string());
}

#[test]
fn the_rules_of_a_node_with_every_option() {
    let mut node = plain_node();
    node.tunnel.as_mut().unwrap().device = Some("wg0".to_owned());
    node.wireguard = Some(WireguardRules {
        address: ip("198.18.0.1"),
        port: 7947,
        only_udp_length: Some(104),
    });
    node.subnets.devices = veths();
    node.nat64_device = Some("nv64".to_owned());
    insta::assert_snapshot!("every_option", node.table().to_string());
}

#[test]
fn the_rules_for_egress_addresses() {
    let egress = EgressRules {
        sources: [(ip("10.128.16.2"), ip("198.18.0.7"))].into(),
        barred: [ip("10.128.16.3")].into(),
        node_addresses: [ip("198.18.0.1"), ip("198.18.0.2")].into(),
    };
    let without_foreign_devices = Device::prefix_except("nv", &["eth0".to_owned()].into());
    let table = nft::build_table(&egress.ebpf_rules(without_foreign_devices));
    insta::assert_snapshot!("egress", table.to_string());
}

#[test]
fn the_rules_for_the_detour() {
    insta::assert_snapshot!("detour", nft::detour_table(Family::V4).to_string());
    insta::assert_snapshot!("detour_v6", nft::detour_table(Family::V6).to_string());
}

#[test]
fn the_rules_for_filtered_ports() {
    let port = FilteredPort {
        proto: Proto::Tcp,
        first: 8080,
        last: 8080,
        on: None,
        to: ip("10.128.0.2"),
        target: Some(80),
    };
    let range = FilteredPort {
        proto: Proto::Udp,
        first: 5000,
        last: 5009,
        on: Some(ip("fd18::1")),
        to: ip("fd00:80::2"),
        target: None,
    };
    let options = nft::FilterTableOptions {
        device: "nvh0",
        routed_destinations: [ip("240.80.0.1"), ip("100::1")],
        has_zones: true,
    };
    insta::assert_snapshot!("filter", nft::filter_table(&[port, range].into(), options).to_string());
}

#[test]
#[should_panic(expected = "iptables cannot express")]
fn iptables_does_not_widen_a_rule_of_this_data_path() {
    let mut rules = Rules::default();
    rules.add(TableName::Filter, Hook::Forward, [Match::In(veths())], Action::Accept);
    iptables::build_tables(&rules);
}
