//! Derives the inputs of the IPVS data path's packet filter.
//!
//! The host's rules guard the tunnel and forward published ports. Each network also has a namespace of its own, the
//! sandbox, whose rules give packets the firewall mark that selects their IPVS service.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use mesh::{
    ipvs::{Lowered, Sandbox},
    rules,
};
use model::{NodeId, Proto, Vni};
use overlay::{ipvs::marks::reply_by_table, names};

use super::{HostFacts, egress::egress_rules, proxy, underlay};

/// Inputs of the rules in the host's namespace.
pub(crate) fn host_rules(desired: &overlay::DesiredOverlay, lowered: &Lowered, host: &HostFacts) -> rules::HostRules {
    let networks = desired.networks.iter().map(|(vni, network)| rules::HostNetwork {
        device: names::host_end(*vni),
        pools: network.subnets().map(|subnet| subnet.trunc()).collect(),
        outside: !network.internal,
        hairpin_sources: overlay::ipvs::hairpin_sources(network.subnet, network.subnet6).collect(),
        mtu: desired
            .node
            .as_ref()
            .map_or(u32::MAX, |node| overlay::network_mtu(network, node)),
    });
    let endpoints = desired.endpoints.values();
    let open_link_local = endpoints
        .clone()
        .flat_map(|endpoint| pair_with_sources(endpoint, &endpoint.open_link_local));
    let link_local_resolvers =
        endpoints.flat_map(|endpoint| pair_with_sources(endpoint, &endpoint.link_local_resolvers));
    let published = lowered.published.iter().map(|(key, entry)| rules::Published {
        transport: key.proto.into(),
        port: key.port,
        on: key.on.clone(),
        v4: entry.v4,
        v6: entry.v6,
        target: entry.port,
        allow: entry.allow.clone(),
        masquerade: entry.masquerade,
    });

    rules::HostRules {
        tunnel: desired.guarded_tunnel(),
        tunnel_device: desired.protection.device.clone(),
        wireguard: desired.protection.untracked.map(|untracked| rules::WireguardRules {
            address: host.vtep,
            port: untracked.port,
            only_udp_length: untracked.only_udp_length,
        }),
        members: desired.remotes.values().map(|remote| remote.vtep).collect(),
        prefix: names::HOST_PREFIX.to_owned(),
        networks: networks.collect(),
        claimed: desired.claimed_prefixes().map(|(_, prefix)| prefix).collect(),
        v4: Some(underlay::host_ipv4(host).unwrap_or(substitute_ipv4(host.me))),
        v6: Some(underlay::host_ipv6(host).unwrap_or(substitute_ipv6(host.me))),
        addresses: masquerading_addresses(lowered, host),
        answers: host
            .reply_tables
            .iter()
            .map(|(address, table)| (*address, reply_by_table(*table)))
            .collect(),
        published: published.collect(),
        ranges: lowered.ranges.clone(),
        nat64_device: desired.nat64.then(|| names::NAT64.to_owned()),
        closed_metadata: desired.closed_metadata.clone(),
        open_link_local: open_link_local.collect(),
        link_local_resolvers: link_local_resolvers.collect(),
        proxy: proxy::host_rules(desired, lowered),
        egress: egress_rules(&desired.egress),
        forwarding: host.forwarding_in_iptables.clone(),
    }
}

/// Pairs each of `destinations` with the endpoint's address of that family, if it has one.
fn pair_with_sources(
    endpoint: &overlay::OverlayEndpoint,
    destinations: &BTreeSet<IpAddr>,
) -> impl Iterator<Item = (IpAddr, IpAddr)> {
    destinations.iter().filter_map(|to| match to {
        IpAddr::V4(_) => Some((endpoint.v4?.into(), *to)),
        IpAddr::V6(_) => Some((endpoint.v6?.into(), *to)),
    })
}

/// The host's addresses, for ports that masquerade. Empty without such a port, so that other changes of the host's
/// addresses cost no run of iptables.
fn masquerading_addresses(lowered: &Lowered, host: &HostFacts) -> BTreeSet<IpAddr> {
    let is_needed =
        lowered.published.values().any(|port| port.masquerade) || lowered.ranges.iter().any(|range| range.masquerade);
    if !is_needed {
        return BTreeSet::new();
    }
    host.addresses
        .iter()
        .filter(|address| mesh::desired::is_publishable(address) && !address.is_loopback())
        .copied()
        .collect()
}

/// A substitute address for a host without IPv4, from the reserved range (RFC 1112 4). Flows between networks and to
/// 127.0.0.1 need a source whose replies pass through the host. It differs per node, so that backends can distinguish
/// clients with the same port.
fn substitute_ipv4(me: NodeId) -> Ipv4Addr {
    let [.., a, b, c] = me.0.to_be_bytes();
    Ipv4Addr::new(240, a, b, c)
}

/// The same for IPv6, from the discard prefix (RFC 6666).
fn substitute_ipv6(me: NodeId) -> Ipv6Addr {
    let [.., a, b, c, d] = me.0.to_be_bytes().map(u16::from);
    Ipv6Addr::new(0x100, 0, 0, 0, 0x6e, 0x6574, a << 8 | b, c << 8 | d)
}

/// Inputs of the rules in each network's namespace.
pub(crate) fn sandbox_rules(
    desired: &overlay::DesiredOverlay,
    lowered: &Lowered,
) -> BTreeMap<Vni, rules::SandboxRules> {
    let rules_for_network = |(vni, network): (&Vni, &overlay::OverlayNetwork)| {
        let balanced = lowered.networks.get(vni);
        let mut sandbox = rules::SandboxRules {
            prefix: names::VETH_PREFIX.to_owned(),
            up: names::SANDBOX_END.to_owned(),
            is_vacant: desired.endpoints.values().all(|endpoint| endpoint.vni != *vni),
            marks: balanced.map(destination_marks).unwrap_or_default(),
            ranges: balanced.map(|sandbox| sandbox.near_ranges.clone()).unwrap_or_default(),
            kept: balanced
                .map(|sandbox| kept_port_rules(sandbox, network))
                .unwrap_or_default(),
        };

        // An internal network reaches no address of the node. Unmarked packets go to the host, which drops them.
        if let Some(balanced) = balanced.filter(|_| network.internal) {
            sandbox.marks.retain(|to, _| balanced.vips.contains_key(&to.address));
            sandbox.ranges.clear();
        }
        (*vni, sandbox)
    };
    desired.networks.iter().map(rules_for_network).collect()
}

fn kept_port_rules(sandbox: &Sandbox, network: &overlay::OverlayNetwork) -> rules::KeptPortRules {
    let mut kept = rules::KeptPortRules::default();
    for (vip, vip_marks) in &sandbox.vips {
        for ((proto, port), mark) in &vip_marks.kept {
            let destination = rules::Destination {
                address: *vip,
                transport: (*proto).into(),
                port: Some(*port),
            };
            kept.marks.insert(destination, *mark);
        }
        kept.clients
            .extend(vip_marks.proxy_subnets.iter().copied().map(ipnet::IpNet::V4));
    }

    if !kept.marks.is_empty() {
        kept.clients.extend(network.subnets().map(|subnet| subnet.trunc()));
    }
    kept
}

/// The packet mark for each destination.
fn destination_marks(sandbox: &Sandbox) -> BTreeMap<rules::Destination, u32> {
    let destination = |address: IpAddr, proto: Proto, port: Option<u16>| rules::Destination {
        address,
        transport: proto.into(),
        port,
    };

    // A VIP's default marks cover the ports that have none of their own.
    let mut marks = BTreeMap::new();
    for (vip, vip_marks) in &sandbox.vips {
        if let Some(mark) = vip_marks.other {
            marks.insert(destination(*vip, Proto::Tcp, None), mark);
            marks.insert(destination(*vip, Proto::Sctp, None), mark);
        }
        if let Some(mark) = vip_marks.other_udp.or(vip_marks.other) {
            marks.insert(destination(*vip, Proto::Udp, None), mark);
        }
    }

    for (key, mark) in sandbox.port_marks() {
        marks.insert(destination(key.address, key.proto, Some(key.port)), mark);
    }
    marks
}

#[cfg(test)]
mod tests {
    use mesh::ipvs::{MARK_BASE, PublishedKey, PublishedTarget, VIP_MARKS, VipMarks};
    use model::row::Datapath;

    use super::*;

    fn host_facts(uplink: &[&str]) -> HostFacts {
        let uplink = uplink.iter().map(|a| a.parse().unwrap()).collect();
        HostFacts {
            me: NodeId(1),
            datapath: Datapath::Ipvs,
            vtep: [198, 18, 0, 11].into(),
            vxlan_port: 4789,
            underlay_mtu: 1500,
            uplinks: ["eth0".to_owned()].into(),
            ingress_devices: Default::default(),
            reply_tables: Default::default(),
            local_routes: Default::default(),
            direct_tunnel: false,
            unused_networks: Default::default(),
            released: Default::default(),
            forwarding_in_iptables: Default::default(),
            closed_to_ipv6: Default::default(),
            egress: Default::default(),
            floating: Default::default(),
            protection: Default::default(),
            addresses: Default::default(),
            devices: [("eth0".to_owned(), uplink)].into(),
            ifindex: Default::default(),
        }
    }

    fn desired(internal: bool) -> overlay::DesiredOverlay {
        let network = overlay::OverlayNetwork {
            subnet: "10.77.0.0/16".parse().unwrap(),
            subnet6: Some("fd77::/64".parse().unwrap()),
            further_subnets: Vec::new(),
            internal,
            mtu: None,
            vips: Default::default(),
        };
        overlay::DesiredOverlay {
            gateways: Default::default(),
            networks: [(Vni::try_from(4097).unwrap(), network)].into(),
            ..overlay::DesiredOverlay::default()
        }
    }

    #[test]
    fn a_published_port_leads_to_its_vip_and_a_network_outside_unless_it_is_internal() {
        let key = PublishedKey {
            proto: Proto::Tcp,
            port: 80,
            on: None,
        };
        let vip: Ipv4Addr = "10.77.0.1".parse().unwrap();
        let entry = PublishedTarget {
            v4: Some(vip),
            v6: None,
            port: 80,
            allow: rules::Allow::Only(["192.0.2.0/24".parse().unwrap()].into()),
            masquerade: true,
        };
        let lowered = Lowered {
            published: [(key, entry)].into(),
            ..Lowered::default()
        };
        for internal in [false, true] {
            let host = host_rules(&desired(internal), &lowered, &host_facts(&["198.18.0.11"]));
            let network = host.networks.first().unwrap();
            assert_eq!(
                (network.device.as_str(), network.outside, network.pools.len()),
                ("nvh4097", !internal, 2)
            );
            let port = host.published.first().unwrap();
            assert_eq!((port.port, port.v4, port.v6, port.target), (80, Some(vip), None, 80));
            assert!(port.masquerade && matches!(&port.allow, rules::Allow::Only(nets) if nets.len() == 1));
        }
    }

    #[test]
    fn a_host_without_an_address_of_a_family_has_one_that_stands_for_it() {
        let found = |host: &HostFacts| {
            let rules = host_rules(&desired(false), &Lowered::default(), host);
            (rules.v4.unwrap().to_string(), rules.v6.unwrap().to_string())
        };
        let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
        let mut four = host_facts(&["198.18.0.11"]);
        assert_eq!(found(&four), pair("198.18.0.11", "100::6e:6574:0:1"));
        assert_eq!(
            found(&host_facts(&["198.18.0.11", "fd18::11"])),
            pair("198.18.0.11", "fd18::11")
        );
        let mut six = host_facts(&["fd18::11"]);
        six.vtep = "fd18::11".parse().unwrap();
        assert_eq!(found(&six), pair("240.0.0.1", "fd18::11"));
        // Each node has one of its own.
        four.me = NodeId(0x12_3456);
        six.me = NodeId(0x12_3456);
        assert_eq!(found(&four).1, "100::6e:6574:12:3456");
        assert_eq!(found(&six).0, "240.18.52.86");
    }

    #[test]
    fn the_tunnel_is_that_of_the_underlay() {
        let mut desired = desired(false);
        for vtep in ["198.18.0.11", "fd18::11"] {
            let mut host = host_facts(&[vtep]);
            host.vtep = vtep.parse().unwrap();
            desired.node = Some(overlay::OverlayNode {
                singles: Default::default(),
                vtep: host.vtep,
                own4: None,
                vxlan_port: 4790,
                mtu: 1430,
                mac: model::Mac([6, 0x6e, 0, 0, 0, 1]),
                hairpin4: Ipv4Addr::new(169, 254, 1, 2),
                hairpin6: Ipv6Addr::LOCALHOST,
                uplinks: Default::default(),
                answers: Default::default(),
                blocks: Default::default(),
                flags: 0,
            });
            let rules = host_rules(&desired, &Lowered::default(), &host);
            assert_eq!(rules.tunnel, Some((host.vtep, 4790)));
        }
    }

    #[test]
    fn a_vip_has_marks_for_its_ports_and_one_for_all_others() {
        let vni = Vni::try_from(4097).unwrap();
        let vip: IpAddr = "10.77.0.1".parse().unwrap();
        let node: IpAddr = "198.18.0.11".parse().unwrap();
        let marks = VipMarks {
            ports: [((Proto::Tcp, 80), MARK_BASE + 1)].into(),
            other: Some(MARK_BASE + VIP_MARKS),
            ..VipMarks::default()
        };
        let sandbox = Sandbox {
            vips: [(vip, marks)].into(),
            near: [((node, Proto::Tcp, 80), MARK_BASE + 1)].into(),
            ..Sandbox::default()
        };
        let lowered = Lowered {
            networks: [(vni, sandbox)].into(),
            ..Lowered::default()
        };
        let found: Vec<_> = sandbox_rules(&desired(false), &lowered)[&vni]
            .marks
            .iter()
            .map(|(to, mark)| (to.address, to.transport.number(), to.port, mark - MARK_BASE))
            .collect();
        let wanted = [
            (vip, 6, None, VIP_MARKS),
            (vip, 6, Some(80), 1),
            (vip, 17, None, VIP_MARKS),
            (vip, 132, None, VIP_MARKS),
            (node, 6, Some(80), 1),
        ];
        assert_eq!(found.len(), wanted.len());
        assert!(wanted.iter().all(|w| found.contains(w)), "{found:?}");

        let on_internal_network = &sandbox_rules(&desired(true), &lowered)[&vni].marks;
        assert_eq!(
            Vec::from_iter(on_internal_network.keys().map(|to| to.address)),
            [vip; 4]
        );
    }
}
