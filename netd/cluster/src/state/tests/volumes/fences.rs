//! One writer for each slot.

use std::time::Duration;

use super::*;
use crate::fences::{self, FenceTimers};

/// 30 s without a leader and 10 s of grace, 1 % more for the clocks, and the margin.
const WAIT: Duration = Duration::from_millis(41_400);

fn spec() -> Value {
    let order = json!({"order": "stop-first"});
    json!({"stop_when_cut_off_ms": 30_000, "stop_grace_ms": 10_000, "update": order, "rollback": order})
}

fn writer() -> Command {
    service_from("db", spec())
}

/// The node that `db.1` must wait for before it starts on `node`.
fn rival(log: &Log, node: NodeId) -> Option<NodeId> {
    fences::conflicting_writer(&log.state.intent, &name("db"), 1, node, false)
}

fn fence_of(log: &Log, node: NodeId) -> FenceId {
    fences::liftable_fences(&log.state.intent, node, |_, _| false)
        .pop()
        .unwrap()
}

#[test]
fn each_way_to_lose_a_slot_holds_its_successor_back() {
    let (service, slots) = (name("db"), SlotSet::from_iter([1]));
    let release = Command::Release {
        service: service.clone(),
        node: N2,
        slots: slots.clone(),
    };
    for commands in [
        vec![down(N2, true)],
        vec![Command::RemoveNode { node: N2 }],
        vec![availability(N2, Availability::Drain), release],
        vec![Command::Avoid {
            service,
            node: N2,
            slots,
        }],
        vec![scale("db", 0), scale("db", 1)],
        vec![remove_db(), writer()],
    ] {
        let mut log = written_on_n2(writer());
        for command in commands {
            log.ok(command);
            assert_eq!(rival(&log, N1), Some(N2));
            assert_eq!(fences::leased_slots(&log.state.intent, N1).count(), 0);
        }
        assert_eq!(fences::leased_slots(&log.state.intent, N2).count(), 0);
        assert_eq!(fences::liftable_fences(&log.state.intent, N2, |_, _| true), []);
        log.ok(Command::LiftFence(fence_of(&log, N2)));
        assert_eq!(rival(&log, N1), None);
        assert_eq!(fences::leased_slots(&log.state.intent, N1).count(), 1);
    }
}

#[test]
fn each_leader_waits_the_whole_time_that_the_old_task_had() {
    let mut log = written_on_n2(writer());
    log.edit("db", |spec| spec.stop_when_cut_off_ms = Some(1000));
    log.ok(down(N2, true));
    for elected in [Duration::ZERO, WAIT * 5] {
        let mut timers = FenceTimers::default();
        let mut after = |time| timers.expired(elected + time, &log.state.intent);
        assert_eq!(after(Duration::ZERO), []);
        assert_eq!(after(WAIT - Duration::from_millis(1)), []);
        assert_eq!(after(WAIT), [fence_of(&log, N2)]);
    }
}

#[test]
fn a_late_lift_leaves_a_newer_fence() {
    let mut log = Log::without_format(0);
    log.ok(writer());
    log.ok(down(N1, true));
    let first = fence_of(&log, N1);
    log.ok(down(N1, false));
    assert_eq!(
        fences::liftable_fences(&log.state.intent, N1, |_, _| true).len(),
        1,
        "it has the slot back"
    );
    log.ok(remove_db());
    assert_eq!(log.ok(Command::LiftFence(first)), Applied::Unchanged);
    log.ok(Command::LiftFence(fence_of(&log, N1)));
    assert!(log.state.intent.register().writers.is_empty());
}

#[test]
fn a_slot_that_was_scaled_away_delays_only_new_tasks() {
    let mut log = written_on_n2(writer());
    log.ok(scale("db", 2));
    log.ok(down(N3, true));
    log.ok(availability(N1, Availability::Drain));
    log.ok(scale("db", 1));
    assert_eq!(rival(&log, N2), Some(N1));
    assert_eq!(fences::leased_slots(&log.state.intent, N2).count(), 1);
}

#[test]
fn a_slot_that_returns_does_not_start_on_the_node_that_it_leaves() {
    let mut log = written_on_n2(writer());
    for host in ["host1", "host2"] {
        log.edit("db", |spec| {
            spec.placement.constraints = vec![format!("node.hostname=={host}")]
        });
        assert!(log.state.intent.holds(&name("db"), N1, 1));
        assert_eq!(rival(&log, N1), Some(N2));
    }
}

#[test]
fn settings_that_allow_no_fence_are_refused() {
    for (key, value, why) in [
        ("stop_when_cut_off_ms", json!(999), "1s to 1h"),
        ("stop_when_cut_off_ms", json!(3_600_001), "1s to 1h"),
        ("update", json!({"order": "start-first"}), "start-first runs two"),
        ("runner", json!("mine"), "needs netd-run"),
        ("replicas", json!(1001), "1000 replicas"),
    ] {
        let mut spec = spec();
        spec[key] = value;
        let refusal = Log::without_format(0).no(service_from("db", spec));
        assert!(refusal.message.contains(why), "{refusal}");
    }
}
