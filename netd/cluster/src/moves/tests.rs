use model::{
    EndpointId, EndpointRow, EndpointState, Mac, Row, RowBody, RowKey, ServiceSpec, Vni,
    intent::{Pending, Placed, Rollout, RolloutState, SlotSet},
};
use netd_gossip::testing::members;

use super::*;

const OLD: NodeId = NodeId(1);
const NEW: NodeId = NodeId(2);
const DOCKER: &str = r#""behaviour":"swarm""#;

struct Scene {
    intent: Intent,
    facts: Facts,
}

fn web() -> Name {
    "web".parse().unwrap()
}

fn slot_on(node: NodeId) -> model::Shared<Placed> {
    Placed::from([(node, SlotSet::from_iter([1]))]).into()
}

impl Scene {
    /// Slot 1 moves from `OLD` to `NEW`.
    fn moving(fields: &str) -> Scene {
        let (mut intent, facts) = members(&["198.18.0.1", "198.18.0.2"]);
        let service = Service {
            spec: serde_json::from_str(&format!("{{{fields}}}")).unwrap(),
            ..Service::default()
        };
        intent.services.insert(web(), service);
        intent.leaving.insert(web(), slot_on(OLD));
        intent.placements.insert(web(), slot_on(NEW));
        Scene { intent, facts }
    }

    fn drain(&mut self) {
        self.intent.nodes.get_mut(&OLD).unwrap().availability = Availability::Drain;
    }

    fn attach_on_old_node(&mut self, slot: u32) {
        let key = RowKey::Endpoint(EndpointId::task(&web(), slot));
        let body = RowBody::Endpoint(EndpointRow {
            vni: Vni::try_from(Vni::FIRST).unwrap(),
            v4: None,
            v6: None,
            mac: Mac([2; 6]),
            service: Some(web()),
            slot: Some(slot),
            state: EndpointState::Draining,
            listening: Vec::new(),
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
        });
        let row = Row {
            owner: OLD,
            key: key.clone(),
            version: 2,
            body,
        };
        self.facts.rows.get_mut(&OLD).unwrap().insert(key, row.into());
    }

    /// Whether the old task stops, and whether the new one waits.
    fn verdict(&self) -> (bool, bool) {
        let mut moves = Moves::new(&self.intent, &self.facts);
        (
            moves.must_stop(&web(), OLD, 1),
            moves.predecessor(&web(), NEW, 1).is_some(),
        )
    }
}

#[test]
fn the_old_task_stops_exactly_if_the_new_one_waits() {
    for (fields, stops_first) in [("", false), (DOCKER, true)] {
        let mut scene = Scene::moving(fields);
        scene.attach_on_old_node(1);
        assert_eq!(scene.verdict(), (stops_first, stops_first), "{fields}");
    }
}

#[test]
fn a_task_without_another_node_stops_only_if_its_service_says_so() {
    let start_first = format!(r#"{DOCKER},"update":{{"order":"start-first"}}"#);
    for (fields, expected) in [
        (r#""move_order":"stop-first""#, [false, false]),
        (DOCKER, [true, true]),
        (start_first.as_str(), [false, true]),
    ] {
        let mut scene = Scene::moving(fields);
        scene.intent.placements.clear();
        let on_active_node = scene.verdict().0;
        scene.drain();
        assert_eq!([on_active_node, scene.verdict().0], expected, "{fields}");
    }
}

#[test]
fn a_new_constraint_stops_a_task_in_its_batch_and_a_drain_at_once() {
    let mut scene = Scene::moving(DOCKER);
    let service = scene.intent.services.get_mut(&web()).unwrap();
    let pending = Pending {
        spec: Box::new(ServiceSpec::clone(&service.spec)),
        generation: 1,
        slots: SlotSet::from_iter([1]),
    };
    service.spec.placement.constraints.push("node.id==n2".into());
    service.rollout = Some(Rollout {
        state: RolloutState::Updating,
        pending: vec![pending],
        surge: SlotSet::default(),
        message: String::new(),
    });
    assert_eq!(scene.verdict(), (false, true));
    scene.drain();
    assert_eq!(scene.verdict(), (true, true));
}

#[test]
fn a_new_task_waits_for_a_removed_one_unless_its_node_is_down() {
    for slot in [1, 2] {
        let mut scene = Scene::moving(DOCKER);
        scene.intent.leaving.clear();
        assert!(!scene.verdict().1);
        scene.attach_on_old_node(slot);
        assert!(scene.verdict().1);
        scene.intent.nodes.get_mut(&OLD).unwrap().down = true;
        assert!(!scene.verdict().1);
    }
}
