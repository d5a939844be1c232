//! Placement beside a node that lacks netd or netd-run.

use model::{Outage, intent::SlotSet};
use serde_json::json;

use super::*;
use crate::node_monitor::outages::set_outage;

const N2: NodeId = NodeId(2);

fn begin(outage: Outage) -> Command {
    set_outage(N2, None, Some(outage))
}

fn end(outage: Outage) -> Command {
    set_outage(N2, Some(outage), None)
}

fn slots_on_n2(log: &Log, service: &str) -> u32 {
    log.state.intent.slots(&name(service), N2).map_or(0, SlotSet::len)
}

fn rebalance(service: &str) -> Command {
    Command::Rebalance {
        service: name(service),
        budget: 9,
    }
}

#[test]
fn the_node_keeps_its_slots_and_gets_no_new_ones() {
    for outage in [Outage::NetdStopped, Outage::NetdLocked, Outage::NoRunner] {
        let mut log = Log::new(2);
        log.ok(service("web", 3, &[]));
        let before = log.placed("web");
        log.ok(begin(outage));
        assert_eq!(log.placed("web"), before);

        log.ok(scale("web", 9));
        log.ok(rebalance("web"));
        log.ok(Command::SetNodeDown {
            node: NodeId(3),
            down: true,
        });
        log.ok(service_from("agent", json!({"mode": "global"})));
        assert_eq!([slots_on_n2(&log, "web"), slots_on_n2(&log, "agent")], [1, 0]);
        assert_eq!(log.service("agent").problem, None);

        log.ok(end(outage));
        assert_eq!([slots_on_n2(&log, "web"), slots_on_n2(&log, "agent")], [1, 1]);
    }
}

#[test]
fn a_rebalance_takes_no_slot_from_the_node() {
    let mut log = Log::new(1);
    log.ok(Command::SetNodeDown {
        node: NodeId(1),
        down: true,
    });
    log.ok(service("web", 4, &[]));
    log.ok(Command::SetNodeDown {
        node: NodeId(1),
        down: false,
    });
    log.ok(begin(Outage::NetdStopped));

    log.ok(rebalance("web"));

    assert_eq!(slots_on_n2(&log, "web"), 4);
}

#[test]
fn a_slot_that_needs_the_node_says_why_it_waits() {
    let mut log = Log::new(1);
    log.ok(begin(Outage::NetdLocked));
    log.ok(service_from(
        "db",
        json!({"placement": {"constraints": ["node.hostname==host2"]}}),
    ));
    let problem = log.service("db").problem.clone().unwrap();
    assert!(problem.contains("outage (netd is locked) 1"), "{problem}");

    log.ok(end(Outage::NetdLocked));
    assert_eq!(slots_on_n2(&log, "db"), 1);
}

#[test]
fn another_runner_needs_no_netd_run() {
    let mut log = Log::new(1);
    log.ok(begin(Outage::NoRunner));
    log.ok(service_from("vm", json!({"runner": "vm", "replicas": 2})));
    assert_eq!(slots_on_n2(&log, "vm"), 1);
}

#[test]
fn a_service_does_not_avoid_the_node_after_its_outage() {
    let mut log = Log::new(1);
    log.ok(service("web", 2, &[]));
    log.ok(begin(Outage::NetdStopped));
    log.ok(Command::Avoid {
        service: name("web"),
        node: N2,
        slots: SlotSet::from_iter(1..=2),
    });
    assert_eq!(slots_on_n2(&log, "web"), 0);

    log.ok(end(Outage::NetdStopped));
    log.ok(scale("web", 3));
    assert_eq!(slots_on_n2(&log, "web"), 1);
}
