//! Example values for tests and fuzzing.
#![allow(clippy::unwrap_used, reason = "the examples are constants")]

use std::{collections::BTreeMap, sync::Arc};

use model::{Intent, Mac, NodeId, NodeRow, Row, RowBody, RowKey, intent, row::Datapath};

use crate::rows::Facts;

/// Members with these addresses, numbered from 1, and their node rows.
pub fn members(at: &[&str]) -> (Intent, Facts) {
    let (mut intent, mut facts) = (Intent::default(), Facts::default());
    for (id, at) in (1..).map(NodeId).zip(at) {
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
            datapath_addr: at.parse().unwrap(),
            datapath_port: 4789,
            gossip: "[fd18::1]:7946".parse().unwrap(),
            mac: Mac([6, 0x6e, 0, 0, 0, id.0 as u8]),
            datapath: Datapath::Ipvs,
            version: "0.1.0".into(),
        });
        let row = Row {
            owner: id,
            key: RowKey::Node,
            version: 1,
            body,
        };
        facts.rows.insert(id, Arc::new(BTreeMap::from([(RowKey::Node, row)])));
    }
    (intent, facts)
}

/// An intent that has one of everything.
pub fn example_intent() -> Intent {
    let json = serde_json::json!({
        "revision": 9, "cluster": "c1",
        "nodes": {
            "1": { "hostname": "host1", "role": "manager", "availability": "active", "key": [1, 2], "down": false,
                    "rpc": "198.18.0.1:2377", "raft": 1 },
            "2": { "hostname": "host2", "role": "worker", "availability": "drain", "key": [3], "down": false, "rpc": null },
        },
        "networks": {
            "app": { "vni": 4096, "subnet": "10.77.0.0/16", "subnet6": "fd00:77::/64", "internal": false, "mtu": 1400 },
        },
        "services": { "web": {
            "index": 1, "spec": { "networks": ["app"], "replicas": 3,
                "publish": [{ "published": 80, "target": 8080, "proto": "tcp" }] },
            "vips": { "app": { "v4": "10.77.0.1", "v6": "fd00:77::1" } },
            "ports": { "80/tcp": { "spec": { "published": 80, "target": 8080, "proto": "tcp" }, "mark": 1 } },
            "generation": 1, "problem": null,
        } },
        "blocks": { "4096": { "256": 1, "257": 2 } },
        "placements": { "web": { "1": [[1, 2]], "2": [[3, 3]] } },
    });
    // A test checks that this parses.
    serde_json::from_value(json).unwrap_or_default()
}
