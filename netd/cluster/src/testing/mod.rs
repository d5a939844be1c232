//! Example intents and facts, for the tests and fuzz targets of this package and others.
#![allow(clippy::unwrap_used, reason = "the examples are constants")]

mod changing_tasks;

use model::{EndpointRow, EndpointState, Intent, Mac, NodeId, Proto, Row, RowBody, RowKey, api::NodeHealth};
use netd_gossip::{facts::Facts, testing::members};

pub use self::changing_tasks::ChangingTasks;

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

/// The ready endpoint of the task `web.1` of [`example_intent`].
#[cfg(test)]
pub(crate) fn example_endpoint() -> EndpointRow {
    EndpointRow {
        vni: 4096.try_into().unwrap(),
        v4: Some([10, 77, 1, 65].into()),
        v6: None,
        mac: Mac([2, 0x6e, 0, 0, 0, 1]),
        service: Some("web".parse().unwrap()),
        slot: Some(1),
        state: EndpointState::Ready,
        listening: vec![(Proto::Tcp, 8080)],
        ipv4_only: false,
        ipv4_ports: Default::default(),
        awaits_ack: false,
        probe_key: None,
        namespace_fault: None,
        unlisted_ports: Vec::new(),
        has_bound_target: false,
        is_beside_gateway: false,
        has_served: false,
        extras: Default::default(),
    }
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
    /// Makes a random change, for property tests. The bytes select its kind, its node, the object and the new values.
    pub fn change(&mut self, [kind, node, index, bits]: [u8; 4]) {
        let node = NodeId(u64::from(node % 3 + 1));
        let is_set = bits & 1 == 1;
        let Self { intent, facts } = self;

        // The number of values in an arm is its weight. Additions outweigh removals, so the cluster stays populated.
        match kind % 22 {
            0 if is_set => {
                facts.health.insert(node, NodeHealth::Down);
            }
            0 | 1 => {
                facts.health.insert(node, NodeHealth::Ready);
            }
            2 if is_set => facts.unreached = [node].into(),
            2 => facts.unreached.clear(),
            3 if is_set => {
                intent.nodes.remove(&node);
            }
            3 | 4 => self.put_node_with_weight(node, index % 3),
            5 if is_set => {
                facts.rows.remove(&node);
            }
            5 | 6 => self.move_node_to_subnet(node, index % 2),
            7 => intent.fields.nodes.or_default(node).behind_nat = is_set,
            8 => intent.fields.nodes.or_default(node).access = is_set.then_some(model::api::CallerRole::Read),
            9 | 10 => self.change_service(index % 2, bits),
            11 | 12 if is_set => {
                facts.suspected.insert(node);
            }
            11 | 12 => {
                facts.suspected.remove(&node);
            }
            _ => self.change_endpoint(node, index % 3, bits),
        }
    }

    fn put_node_with_weight(&mut self, node: NodeId, weight: u8) {
        let mut entry = Self::default().intent.nodes[&node].clone();
        entry.labels.insert(model::spec::Lb::WEIGHT.into(), weight.to_string());
        self.intent.nodes.insert(node, entry);
    }

    fn move_node_to_subnet(&mut self, node: NodeId, subnet: u8) {
        let mut row = netd_gossip::facts::node_row(&Self::default().facts, node)
            .unwrap()
            .clone();
        row.datapath_addr = [198, 18, subnet, node.0 as u8].into();
        self.put(node, RowKey::Node, RowBody::Node(row));
    }

    fn service_name(index: u8) -> model::Name {
        ["web", "api"][usize::from(index)].parse().unwrap()
    }

    /// Replaces a service, with the low `bits` as its settings. About one call in six removes it instead.
    fn change_service(&mut self, index: u8, bits: u8) {
        let mut service = example_intent().services[&Self::service_name(0)].clone();
        service.index = u32::from(1 + index + (bits & 2));
        service.spec.replicas = u32::from(bits >> 4);
        service.spec.names_before_ready = bits & 1 == 1;
        if bits & 4 != 0 {
            service.spec.prefer = vec![model::spec::Locality::Label(model::spec::Lb::WEIGHT.into())];
        }

        match bits {
            ..40 => self.intent.services.remove(&Self::service_name(index)),
            _ => self.intent.services.insert(Self::service_name(index), service),
        };
    }

    /// Replaces or removes an endpoint. The top three `bits` choose its state, and each other bit one property.
    fn change_endpoint(&mut self, node: NodeId, index: u8, bits: u8) {
        let has_slot = bits & 2 != 0;
        let is_listening = bits & 4 != 0;
        let port = 8080 + u16::from(bits & 8);
        let has_alias = bits & 16 != 0;

        let key = RowKey::Endpoint(format!("e{index}").parse().unwrap());
        let state = match bits >> 5 {
            0 => {
                self.facts.rows.or_default(node).remove(&key);
                return;
            }
            1 | 2 => EndpointState::Starting,
            3 => EndpointState::Draining,
            _ => EndpointState::Ready,
        };

        let mut row = EndpointRow {
            vni: 4096.try_into().unwrap(),
            v4: Some([10, 77, node.0 as u8, index].into()),
            v6: None,
            mac: Mac([2, 0, 0, 0, node.0 as u8, index]),
            service: Some(Self::service_name(bits & 1)),
            slot: has_slot.then_some(index.into()),
            state,
            listening: if is_listening {
                vec![(Proto::Tcp, port)]
            } else {
                Vec::new()
            },
            ipv4_only: false,
            ipv4_ports: Default::default(),
            awaits_ack: false,
            probe_key: None,
            namespace_fault: None,
            unlisted_ports: Vec::new(),
            has_bound_target: false,
            is_beside_gateway: false,
            has_served: false,
            extras: Default::default(),
        };
        if has_alias {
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
        self.facts.rows.or_default(owner).insert(key, row.into());
    }
}
