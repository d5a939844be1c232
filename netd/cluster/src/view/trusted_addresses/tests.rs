use model::{Row, RowBody, RowKey};
use netd_gossip::{facts::Rows, testing::members};

use super::*;

#[test]
fn a_further_private_address_counts_only_on_its_own_node() {
    let (intent, mut facts) = members(&["10.0.0.1", "10.0.0.2"]);
    for (owner, others) in [
        (NodeId(1), &["172.17.0.1"][..]),
        (NodeId(2), &["172.17.0.1", "192.168.1.1", "192.0.2.7"]),
    ] {
        let body = RowBody::Node(NodeRow {
            other_addresses: others.iter().map(|address| address.parse().unwrap()).collect(),
            ..node_row(&facts, owner).unwrap().clone()
        });
        let row = Row {
            owner,
            key: RowKey::Node,
            version: 2,
            body,
        };
        facts.rows.insert(owner, Rows::from_iter([(RowKey::Node, row.into())]));
    }

    for (address, expected) in [
        ("10.0.0.2", [true; 3]),
        ("192.0.2.7", [true; 3]),
        ("172.17.0.1", [true; 3]),
        ("192.168.1.1", [false, true, false]),
    ] {
        let address: IpAddr = address.parse().unwrap();
        let found = [Some(NodeId(1)), Some(NodeId(2)), None]
            .map(|client_node| trusted_node_addresses(&intent, &facts, client_node).contains(&address));
        assert_eq!(found, expected, "{address}");
    }
}
