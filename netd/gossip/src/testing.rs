//! Example facts, for the tests and fuzz targets of this package and others.
#![allow(clippy::unwrap_used, reason = "the examples are constants")]

use std::collections::BTreeMap;

use model::{Intent, Mac, NodeId, NodeRow, Row, RowBody, RowKey, intent, row::Datapath};

use crate::facts::{Facts, Rows};

/// Builds a cluster of workers with these data-path addresses, numbered from 1, and their node rows.
pub fn members(addresses: &[&str]) -> (Intent, Facts) {
    let mut intent = Intent::default();
    let mut facts = Facts::default();
    for (id, address) in (1..).map(NodeId).zip(addresses) {
        let node = intent::Node {
            hostname: format!("h{}", id.0),
            role: intent::Role::Worker,
            availability: intent::Availability::Active,
            key: Vec::new(),
            down: false,
            rpc: None,
            raft: None,
            labels: BTreeMap::new(),
            max_tasks: None,
            machine: intent::Machine::default(),
        };
        intent.nodes.insert(id, node);

        let body = RowBody::Node(NodeRow {
            hostname: format!("h{}", id.0),
            datapath_addr: address.parse().unwrap(),
            datapath_port: 4789,
            gossip: "[fd18::1]:7946".parse().unwrap(),
            mac: Mac([6, 0x6e, 0, 0, 0, id.0 as u8]),
            datapath: Datapath::Ipvs,
            version: "0.1.0".into(),
            other_addresses: Vec::new(),
        });
        let row = Row {
            owner: id,
            key: RowKey::Node,
            version: 1,
            body,
        };
        facts.rows.insert(id, Rows::from_iter([(RowKey::Node, row.into())]));
    }
    (intent, facts)
}
