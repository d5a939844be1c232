use model::api::DoctorVerdict;

use super::{
    probe::{Probe, SMALL_PROBE_BYTES},
    receiver::Received,
    *,
};
use crate::members::tests::members;

/// The complaints about six nodes, after `damage` to the links that `hit` selects.
fn complaints(hit: fn(u64, u64) -> bool, damage: fn(&mut Received)) -> Vec<String> {
    let members = members(6);
    let link = |(from, to): (NodeId, NodeId)| {
        let mut received = Received {
            delivered: [
                Probe::Gossip,
                Probe::Tunnel(SMALL_PROBE_BYTES),
                Probe::Tunnel(1400),
                Probe::Tunnel(1500),
            ]
            .into(),
            ..Received::default()
        };
        if hit(from.0, to.0) {
            damage(&mut received);
        }
        (
            (from, to),
            Link {
                received: Some(received),
                ..Link::default()
            },
        )
    };
    let links = pairs(&Vec::from_iter(members.keys().copied()), NodeId(1))
        .into_iter()
        .map(link)
        .collect();
    let found = judge(&members, &links)
        .into_iter()
        .filter(|f| f.verdict != DoctorVerdict::Ok);
    found
        .map(|f| format!("{:?} {}: {}", f.verdict, f.node, f.reason))
        .collect()
}

#[test]
fn one_cause_gives_one_finding_on_its_node() {
    assert_eq!(complaints(|_, _| false, |_| {}), [""; 0]);
    assert_eq!(
        complaints(|from, _| from == 2, |r| r.delivered = [Probe::Gossip].into()),
        ["Failed n2: 4789/udp (tunnel) is lost in the network from n2 to n1, n3, n4 and 2 more"]
    );
    assert_eq!(
        complaints(
            |from, to| (from, to) == (1, 3),
            |r| r.on_device.extend(r.delivered.pop_first())
        ),
        ["Failed n3: the firewall of n3 drops 7946/udp (gossip) from n1 to n3"]
    );
    assert_eq!(
        complaints(
            |from, to| (from, to) == (1, 3),
            |r| r.source = Some([198, 19, 0, 1].into())
        ),
        ["Failed n1: tunnel packets from n1 to n3 arrive with the source 198.19.0.1, which is not the address of n1"]
    );
}

#[test]
fn a_narrow_path_only_warns_if_fragments_pass() {
    let fragment = |r: &mut Received| {
        r.delivered.pop_last();
        r.delivered.insert(Probe::Fragmentable);
    };
    assert_eq!(
        complaints(|from, to| (from, to) == (1, 2), fragment),
        ["Warning n2: tunnel packets of 1500 bytes are fragmented from n1 to n2; 1400 bytes pass"]
    );
}

#[test]
fn small_clusters_probe_every_pair_and_large_ones_a_bounded_number() {
    let of = |count| pairs(&Vec::from_iter((1..=count).map(NodeId)), NodeId(1));
    assert_eq!([1, 2, 17].map(|count| of(count).len()), [0, 2, 17 * 16]);
    let large = of(1000);
    assert!(large.len() <= 18 * 1000 && (2..=1000).all(|n| large.contains(&(NodeId(n), NodeId(1)))));
}
