//! Example values for tests and fuzzing.
#![allow(clippy::unwrap_used, reason = "the examples are constants")]

use std::{collections::BTreeMap, sync::Arc};

use model::{
    EndpointRow, EndpointState, Intent, Mac, NodeId, NodeRow, Proto, Row, RowBody, RowKey, api::NodeHealth, intent,
    row::Datapath,
};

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
        facts
            .rows
            .insert(id, Arc::new(BTreeMap::from([(RowKey::Node, row.into())])));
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

/// A small view in which nodes, services and rows change, for tests of incremental results.
#[derive(Debug, Clone)]
pub struct ChangingView {
    pub intent: Intent,
    pub facts: Facts,
}

impl Default for ChangingView {
    fn default() -> Self {
        let (with_nodes, facts) = members(&["198.18.0.1", "198.18.0.2", "198.18.0.3"]);
        let intent = Intent {
            nodes: with_nodes.nodes,
            ..example_intent()
        };
        ChangingView { intent, facts }
    }
}

impl ChangingView {
    /// Makes the change that these random bytes stand for.
    pub fn change(&mut self, [kind, node, which, bits]: [u8; 4]) {
        let (node, is_set) = (NodeId(u64::from(node % 3 + 1)), bits & 1 == 1);
        let Self { intent, facts } = self;
        match kind % 20 {
            0 if is_set => _ = facts.health.insert(node, NodeHealth::Down),
            0 | 1 => _ = facts.health.insert(node, NodeHealth::Ready),
            2 => facts.unreached = is_set.then_some(node).into_iter().collect(),
            3 if is_set => _ = intent.nodes.remove(&node),
            3 | 4 => {
                let mut entry = Self::default().intent.nodes[&node].clone();
                entry
                    .labels
                    .insert(model::spec::Lb::WEIGHT.into(), (which % 3).to_string());
                intent.nodes.insert(node, entry);
            }
            5 if is_set => _ = facts.rows.remove(&node),
            5 | 6 => {
                let mut row = crate::view::node_row(&Self::default().facts, node).unwrap().clone();
                row.datapath_addr = [198, 18, which % 2, node.0 as u8].into();
                self.put(node, RowKey::Node, RowBody::Node(row));
            }
            7 => intent.fields.nodes.or_default(node).behind_nat = is_set,
            8 => intent.fields.nodes.or_default(node).access = is_set.then_some(model::api::CallerRole::Read),
            9 | 10 => self.change_service(which % 2, bits),
            _ => self.change_endpoint(node, which % 3, bits),
        }
    }

    fn service_name(which: u8) -> model::Name {
        ["web", "api"][usize::from(which)].parse().unwrap()
    }

    fn change_service(&mut self, which: u8, bits: u8) {
        let mut service = example_intent().services[&Self::service_name(0)].clone();
        service.index = u32::from(1 + which + (bits & 2));
        service.spec.names_before_ready = bits & 1 == 1;
        if bits & 4 != 0 {
            service.spec.fields.prefer = vec![model::spec::Locality::Label(model::spec::Lb::WEIGHT.into())];
        }
        match bits {
            ..40 => self.intent.services.remove(&Self::service_name(which)),
            _ => self.intent.services.insert(Self::service_name(which), service),
        };
    }

    fn change_endpoint(&mut self, node: NodeId, which: u8, bits: u8) {
        let key = RowKey::Endpoint(format!("e{which}").parse().unwrap());
        let state = match bits >> 5 {
            0 => return drop(Arc::make_mut(self.facts.rows.or_default(node)).remove(&key)),
            1 | 2 => EndpointState::Starting,
            3 => EndpointState::Draining,
            _ => EndpointState::Ready,
        };
        let mut row = EndpointRow {
            vni: 4096.try_into().unwrap(),
            v4: Some([10, 77, node.0 as u8, which].into()),
            v6: None,
            mac: Mac([2, 0, 0, 0, node.0 as u8, which]),
            service: Some(Self::service_name(bits & 1)),
            slot: (bits & 2 != 0).then_some(which.into()),
            state,
            listening: Vec::from_iter((bits & 4 != 0).then_some((Proto::Tcp, 8080 + u16::from(bits & 8)))),
            ipv4_only: false,
            awaits_ack: false,
            probe_key: None,
            extras: Default::default(),
        };
        if bits & 16 != 0 {
            row.extras.aliases.add("shared").unwrap();
        }
        self.put(node, key, RowBody::Endpoint(row));
    }

    fn put(&mut self, owner: NodeId, key: RowKey, body: RowBody) {
        self.facts.seq += 1;
        let row = Row {
            owner,
            key: key.clone(),
            version: self.facts.seq,
            body,
        };
        Arc::make_mut(self.facts.rows.or_default(owner)).insert(key, row.into());
    }
}
