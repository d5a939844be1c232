//! The lists of receivers, the price of a packet, and the forms of addresses.

use ebpf_abi::multicast::{may_be_group, resolve_link_local};

use super::*;
use crate::names;

const VNI: u32 = 4100;

/// Two local endpoints, and the nodes 1 to `nodes`, of which the even ones have an endpoint.
fn segment_with_nodes(nodes: u32) -> Segment {
    let endpoints = [2, 3].map(|last| LocalEndpoint {
        v4: Ipv4Addr::new(10, 1, 0, last),
        v6: None,
        mac: Mac([2; 6]),
        veth: last.into(),
    });
    let peers = (1..=nodes).map(|id| {
        let peer = PeerNode {
            mac: Mac([6; 6]),
            prefixes: vec![Ipv4Net::new((0x0a01_0000 + 16 * id).into(), 28).unwrap().into()],
            receives: id % 2 == 0,
            outer: None,
        };
        (NodeId(id.into()), peer)
    });
    Segment {
        vni: VNI.try_into().unwrap(),
        subnets: vec!["10.1.0.0/16".parse().unwrap()],
        tunnel: 99,
        endpoints: endpoints.into(),
        peers: peers.collect(),
    }
}

fn rows_with_nodes(nodes: u32) -> GroupRows {
    wanted_rows(Mac([6; 6]), &[segment_with_nodes(nodes)])
}

fn devices_from(rows: &GroupRows, first: ReceiverKey) -> Vec<u32> {
    std::iter::successors(rows.receivers.get(&first), |receiver| {
        rows.receivers.get(&receiver.next)
    })
    .map(|receiver| receiver.device)
    .collect()
}

#[test]
fn only_nodes_with_an_endpoint_get_a_copy_and_only_from_a_task() {
    let rows = rows_with_nodes(5);
    let network = rows.networks[&VNI];
    assert_eq!(devices_from(&rows, network.first), [99, 99, 3, 2]);
    assert_eq!(devices_from(&rows, network.first_endpoint), [3, 2]);
    assert_eq!(rows.owners.values().filter(|owner| owner.kind == kind::NODE).count(), 5);
    assert!(rows.receivers.iter().all(|(key, receiver)| receiver.next < *key));
}

#[test]
fn many_receivers_lower_the_rate_and_too_many_are_reported() {
    for (nodes, rate, is_crowded) in [
        (0, 1000, false),
        (38, 1000, false),
        (198, 200, false),
        (1996, 20, false),
        (1998, 20, true),
    ] {
        let rows = rows_with_nodes(nodes);
        let network = rows.networks[&VNI];
        assert_eq!(NANOSECONDS_PER_SECOND / network.packet_cost_ns, rate, "{nodes}");
        assert_eq!(!rows.crowded.is_empty(), is_crowded, "{nodes}");

        let devices = devices_from(&rows, network.first);
        assert!(devices.len() <= MAX_COPIES as usize && devices.ends_with(&[3, 2]));
    }
}

#[test]
fn each_other_node_pays_for_the_copies_that_this_one_makes() {
    let rows = rows_with_nodes(5);
    assert_eq!(
        rows.senders.iter().filter(|sender| sender.kind == kind::NODE).count(),
        5
    );
    assert_eq!(NANOSECONDS_PER_SECOND / rows.networks[&VNI].node_packet_cost_ns, 25_000);
}

#[test]
fn groups_are_recognised() {
    let subnets: [IpNet; 2] = ["10.1.0.8/29", "fd00::/120"].map(|text| text.parse().unwrap());
    for (text, expected) in [
        ("224.0.0.251", true),
        ("239.255.255.250", true),
        ("255.255.255.255", true),
        ("10.1.0.15", true),
        ("ff02::fb", true),
        ("10.1.0.7", false),
        ("240.0.0.1", false),
        ("fd00::ff", false),
    ] {
        let address = text.parse().unwrap();
        assert_eq!(is_group(address, subnets.into_iter()), expected, "{text}");
        assert!(!expected || may_be_group(&encode_address(address).w), "{text}");
    }
}

#[test]
fn a_link_local_address_names_its_endpoint_and_its_subnet() {
    let address = IpAddr::V6(names::link_local(Mac([2, 0x6e, 10, 1, 2, 3])));
    assert_eq!(
        resolve_link_local(&encode_address(address).w),
        Addr::v4([10, 1, 2, 3]).w
    );
    let gateway = encode_address(names::GATEWAY6.into()).w;
    assert_eq!(resolve_link_local(&gateway), gateway);

    for (subnet, expected) in [
        ("10.0.0.0/8", true),
        ("10.1.2.0/29", true),
        ("10.1.2.8/29", false),
        ("11.1.0.0/16", false),
    ] {
        let prefix = names::link_local_prefix(subnet.parse().unwrap()).unwrap();
        assert_eq!(prefix.contains(&address), expected, "{subnet}");
    }
}

#[test]
fn an_outdated_view_adds_its_endpoints_and_changes_no_node() {
    let mac = Mac([6; 6]);
    let mut written = segment_with_nodes(5);
    written.endpoints.pop();

    for nodes in [2, 8] {
        let outdated = Segment {
            tunnel: 7,
            ..segment_with_nodes(nodes)
        };
        let holds = wanted_rows(mac, std::slice::from_ref(&written));
        assert_eq!(completed_rows(mac, &[outdated], holds), rows_with_nodes(5));
    }
    assert_eq!(
        completed_rows(mac, &[segment_with_nodes(2)], GroupRows::default()),
        rows_with_nodes(2)
    );
}

/// Makes `all` differ as `after` does from `before`.
fn patch<K: Ord, V>(all: &mut BTreeMap<K, V>, before: BTreeMap<K, V>, after: BTreeMap<K, V>) {
    all.retain(|key, _| !before.contains_key(key));
    all.extend(after);
}

proptest::proptest! {
    #[test]
    fn replacing_endpoints_gives_the_rows_of_a_new_segment(
        history in proptest::collection::vec(proptest::collection::btree_map(2..12u8, 1..3u32, 0..10), 1..6),
    ) {
        let mac = Mac([6; 6]);
        let mut segment = segment_with_nodes(3);
        let mut rows = wanted_rows(mac, &[segment.clone()]);
        for veths in history {
            let endpoints = veths.into_iter().rev().map(|(last, veth)| LocalEndpoint {
                v4: Ipv4Addr::new(10, 1, 0, last),
                v6: Some(Ipv6Addr::from_bits(last.into())),
                mac: Mac([last; 6]),
                veth,
            });
            let [before, after] = replace_endpoints(mac, &mut segment, endpoints.collect());

            patch(&mut rows.networks, before.networks, after.networks);
            patch(&mut rows.receivers, before.receivers, after.receivers);
            patch(&mut rows.owners, before.owners, after.owners);
            rows.senders = &(&rows.senders - &before.senders) | &after.senders;
            proptest::prop_assert_eq!(&rows, &wanted_rows(mac, &[segment.clone()]));
        }
    }
}
