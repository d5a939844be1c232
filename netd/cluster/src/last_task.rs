//! Decides whether a task that must stop first keeps taking connections while it drains.
//!
//! A drain normally begins by sending all new connections to the other tasks. If the service has no other ready task,
//! that only refuses clients, for as long as the oldest connection lasts. So the *last task* of a service serves
//! until its older connections have ended. Only then does it turn clients away, for a short time, so that no request
//! is under way when it gets its signal. See docs/design/contracts.md, "Draining".
//!
//! A task whose siblings go away while it waits for its connections becomes ready again in the same way. Its node
//! decides all this alone.

use std::time::Duration;

use model::{EndpointState, Intent, Name, NodeId};
use netd_gossip::facts::{self, Facts};

use crate::moves::Moves;

/// The longest time for which the last task turns clients away while it finishes its newest connections.
const FINAL_WAIT: Duration = Duration::from_secs(10);
/// The same for a task with connections that have outlasted the drain timeout, such as WebSockets. It probably has
/// new ones of that kind, for which any wait is in vain.
const FINAL_WAIT_WITH_STREAMS: Duration = Duration::from_secs(5);

/// A task whose runner has asked for a drain.
#[derive(Debug, Clone, Copy)]
pub struct DrainingTask<'a> {
    pub service: &'a Name,
    pub node: NodeId,
    pub slot: u32,
    /// Whether an update has assigned its slot a newer specification.
    pub is_outdated: bool,
}

impl DrainingTask<'_> {
    /// Whether a successor waits for this task's end, and no other task can take its clients meanwhile.
    ///
    /// That is never so for a task that scaling or `service rm` removes, nor for one that an operator drains.
    pub fn is_last(&self, intent: &Intent, facts: &Facts) -> bool {
        self.has_waiting_successor(intent, facts) && !self.has_ready_sibling(intent, facts)
    }

    fn has_waiting_successor(&self, intent: &Intent, facts: &Facts) -> bool {
        let mut placements = intent.placements.get(self.service).into_iter().flatten();
        match placements.find(|(_, slots)| slots.contains(self.slot)) {
            Some((node, _)) if *node == self.node => self.is_outdated,
            Some(_) => Moves::new(intent, facts).must_stop(self.service, self.node, self.slot),
            None => false,
        }
    }

    fn has_ready_sibling(&self, intent: &Intent, facts: &Facts) -> bool {
        let placed = intent.placements.get(self.service).into_iter();
        let nodes = placed.chain(intent.leaving.get(self.service)).flatten();

        nodes
            .flat_map(|(node, _)| facts::endpoints_of(facts, *node))
            .filter(|endpoint| endpoint.row.service.as_ref() == Some(self.service))
            .filter(|endpoint| endpoint.node != self.node || endpoint.row.slot != Some(self.slot))
            .any(|endpoint| endpoint.row.state == EndpointState::Ready && facts::is_usable(facts, endpoint))
    }
}

/// Returns how long the last task may finish the connections that it has accepted during its drain.
///
/// `has_streams` says that some older connections were still open after `drain_timeout`.
pub fn final_wait(drain_timeout: Duration, has_streams: bool) -> Duration {
    let limit = if has_streams {
        FINAL_WAIT_WITH_STREAMS
    } else {
        FINAL_WAIT
    };
    drain_timeout.min(limit)
}

#[cfg(test)]
mod tests {
    use model::{
        EndpointId, EndpointRow, Mac, Row, RowBody, RowKey, Vni,
        intent::{Placed, Service, SlotSet},
    };
    use netd_gossip::testing::members;

    use super::*;

    const HERE: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    fn web() -> Name {
        "web".parse().unwrap()
    }

    fn placed(slots: &[(NodeId, u32)]) -> model::Shared<Placed> {
        Placed::from_iter(slots.iter().map(|(node, slot)| (*node, SlotSet::from_iter([*slot])))).into()
    }

    fn add_endpoint(facts: &mut Facts, node: NodeId, slot: u32, state: EndpointState) {
        let key = RowKey::Endpoint(EndpointId::task(&web(), slot));
        let body = RowBody::Endpoint(EndpointRow {
            vni: Vni::try_from(Vni::FIRST).unwrap(),
            v4: None,
            v6: None,
            mac: Mac([2; 6]),
            service: Some(web()),
            slot: Some(slot),
            state,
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
            owner: node,
            key: key.clone(),
            version: 2,
            body,
        };
        facts.rows.get_mut(&node).unwrap().insert(key, row.into());
    }

    /// Slot 1 runs here, and the service moves stop-first.
    fn one_task() -> (Intent, Facts) {
        let (mut intent, mut facts) = members(&["198.18.0.1", "198.18.0.2"]);
        let service = Service {
            spec: serde_json::from_str(r#"{"move_order":"stop-first"}"#).unwrap(),
            ..Service::default()
        };
        intent.services.insert(web(), service);
        intent.placements.insert(web(), placed(&[(HERE, 1)]));
        add_endpoint(&mut facts, HERE, 1, EndpointState::Ready);
        (intent, facts)
    }

    fn is_last(intent: &Intent, facts: &Facts, is_outdated: bool) -> bool {
        let task = DrainingTask {
            service: &web(),
            node: HERE,
            slot: 1,
            is_outdated,
        };
        task.is_last(intent, facts)
    }

    #[test]
    fn only_a_task_with_a_successor_serves_on() {
        let (mut intent, facts) = one_task();
        assert!(is_last(&intent, &facts, true), "an update");
        assert!(!is_last(&intent, &facts, false), "a drain by the operator");

        intent.placements.insert(web(), placed(&[]));
        assert!(!is_last(&intent, &facts, true), "scaled to 0");

        intent.placements.insert(web(), placed(&[(OTHER, 1)]));
        intent.leaving.insert(web(), placed(&[(HERE, 1)]));
        assert!(is_last(&intent, &facts, false), "a stop-first move");
    }

    #[test]
    fn a_ready_sibling_takes_the_new_connections() {
        for (state, serves_on) in [
            (EndpointState::Ready, false),
            (EndpointState::Starting, true),
            (EndpointState::Draining, true),
        ] {
            let (mut intent, mut facts) = one_task();
            intent.placements.insert(web(), placed(&[(HERE, 1), (OTHER, 2)]));
            add_endpoint(&mut facts, OTHER, 2, state);
            assert_eq!(is_last(&intent, &facts, true), serves_on, "{state:?}");
        }
    }
}
