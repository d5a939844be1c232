//! Two services on the same files: confirmations, and shared storage.

use model::{EndpointId, EndpointRow, Release, Row, RowBody, RowKey, ServiceSpec, handover};

use super::*;

const TAKES_OVER_FROM_DB: &str = r#"{"db":{"has_left_file":true,"ours":["data"]}}"#;

fn set(log: &mut Log, key: &str, value: &str) {
    log.ok(setting(log, key, value));
}

/// `db` and its newer twin `pg` are placed on two nodes, and mount one volume of a server.
fn twins_on_shared_storage() -> Log {
    let log = add_twins(Log::without_format(1));
    assert_ne!(node_of(&log, "db", 1), node_of(&log, "pg", 1));
    log
}

fn add_twins(mut log: Log) -> Log {
    edit_cluster(&mut log, |fields| set_format_7(fields, "stay"));
    for service in ["db", "pg"] {
        log.ok(mounting(service, &["data"], json!({})));
        for (node, uses) in volumes::unrecorded_uses(&log.state.intent()) {
            let unbound = ["data".into()].into();
            log.ok(Command::Volumes(VolumeChange::Used { node, uses, unbound }));
        }
    }
    log
}

/// Facts in which only the first task of `service` has an endpoint.
fn attached(log: &Log, service: &str) -> Facts {
    let owner = node_of(log, service, 1).unwrap();
    let key = RowKey::Endpoint(EndpointId::task(&name(service), 1));
    let body = RowBody::Endpoint(EndpointRow {
        service: Some(name(service)),
        slot: Some(1),
        ..crate::testing::example_endpoint()
    });
    let row = Row {
        owner,
        key: key.clone(),
        version: 1,
        body,
    };

    let mut facts = Facts::default();
    facts.rows.insert(owner, [(key, row.into())].into_iter().collect());
    facts
}

/// Each node reports that its former tasks have ended.
fn lift_fences(log: &mut Log) {
    for node in [N1, N2] {
        for fence in crate::fences::liftable_fences(&log.state.intent, node, |_, _| false) {
            log.ok(Command::LiftFence(fence));
        }
    }
}

fn waiting(log: &Log, facts: &Facts) -> Vec<&'static str> {
    let waiting = ["db", "pg"].into_iter().filter(|service| {
        node_of(log, service, 1).is_some_and(|node| {
            volumes::find_shared_writer(&log.state.intent, facts, &name(service), 1, node).is_some()
        })
    });
    waiting.collect()
}

#[test]
fn twins_on_shared_storage_take_turns_unless_they_may_move() {
    let mut log = twins_on_shared_storage();
    set(&mut log, "volumes", "move");
    assert!(waiting(&log, &attached(&log, "db")).is_empty());
    assert_eq!(volumes::find_rival_pairs(&log.state.intent), BTreeSet::new());

    set(&mut log, "volumes", "stay");
    assert_eq!(volumes::find_rival_pairs(&log.state.intent).len(), 1);
    assert_eq!(waiting(&log, &Facts::default()), ["pg"]);
    assert!(waiting(&log, &attached(&log, "pg")).contains(&"db"));

    let still_running = attached(&log, "db");
    log.ok(remove_db());
    assert_eq!(waiting(&log, &Facts::default()), ["pg"]);
    lift_fences(&mut log);
    assert_eq!(waiting(&log, &still_running), ["pg"]);
    assert!(waiting(&log, &Facts::default()).is_empty());
}

#[test]
fn an_older_service_that_is_scaled_up_waits_before_it_hears_of_its_rivals_endpoint() {
    let mut log = twins_on_shared_storage();
    log.ok(scale("db", 0));
    lift_fences(&mut log);
    let intent = log.state.intent();
    for (node, questions) in volumes::file_questions(&intent) {
        let findings = Vec::from_iter(questions.iter().filter_map(|question| question.conclude(false, None)));
        let seen = intent.revision;
        log.ok(Command::Volumes(VolumeChange::Examined { node, findings, seen }));
    }

    log.ok(scale("db", 1));
    assert_eq!(waiting(&log, &Facts::default()), ["db"]);
}

#[test]
fn a_twin_that_has_ended_for_good_is_no_rival() {
    let mut log = twins_on_shared_storage();
    let end = Command::EndTasks {
        service: name("db"),
        generation: log.service("db").generation,
        ends: JobEnds {
            completed: [(node_of(&log, "db", 1).unwrap(), SlotSet::from_iter([1_u32]))].into(),
            ..JobEnds::default()
        },
    };
    log.ok(end);
    assert_eq!(volumes::find_rival_pairs(&log.state.intent), BTreeSet::new());
    assert!(waiting(&log, &Facts::default()).is_empty());
}

#[test]
fn a_confirmation_keeps_the_target_of_a_rollback_from_format_6_on() {
    for (format, keeps_target) in [(Release(0, 5), false), (Release(0, 6), true)] {
        let mut log = Log::without_format(0);
        set_format(&mut log, format);
        log.ok(mounting("pg", &["data"], json!({"replicas": 0})));
        log.edit("pg", |spec| {
            spec.env.insert("RELEASE".into(), "2".into());
            spec.annotations
                .insert(handover::ANNOTATION.into(), TAKES_OVER_FROM_DB.into());
        });
        let target = log.service("pg").previous.clone();

        log.edit("pg", |spec| {
            assert!(handover::confirm(spec, &name("db"), &ServiceSpec::default()))
        });
        assert_eq!(log.service("pg").spec.annotations, BTreeMap::new());
        assert_eq!(log.service("pg").previous == target, keeps_target, "{format}");
    }
}

#[test]
fn a_twin_that_waits_in_the_runner_does_not_hold_the_service_that_runs() {
    let mut log = add_twins(Log::without_format(0));
    let node = N1;
    let shared = model::data_rules::Directory {
        is_shared: true,
        ..Default::default()
    };

    for (started, is_db_held) in [("db", false), ("pg", true)] {
        let intent = log.state.intent();
        let questions = volumes::file_questions(&intent);
        let findings = questions[&node]
            .iter()
            .filter(|question| question.service == name(started))
            .filter_map(|question| question.conclude(true, Some(shared)))
            .collect();
        log.ok(Command::Volumes(VolumeChange::Examined {
            node,
            findings,
            seen: intent.revision,
        }));
        assert_eq!(waiting(&log, &attached(&log, "pg")).contains(&"db"), is_db_held);
    }
}

#[test]
fn only_a_circle_of_updates_takes_slots_out_of_turn() {
    // `db` goes from the volume `left` to `right`, which `pg` leaves.
    for (format, rules, is_shared, next_of_pg, expected) in [
        (7, "stay", false, "left", 1),
        (7, "stay", true, "left", 2),
        (7, "stay", true, "third", 0),
        (7, "move", true, "left", 0),
        // In format 6, twins outside stacks wait for each other only with `stay-all`, and only on one node.
        (6, "stay-all", true, "left", 1),
        (6, "stay", true, "left", 0),
    ] {
        let mut log = Log::without_format(2);
        set_format(&mut log, Release(0, format));
        set(&mut log, "volumes", rules);

        for (service, old) in [("db", "left"), ("pg", "right")] {
            log.ok(mounting(service, &[old], json!({"replicas": 3})));
        }
        for (service, new, first_node) in [("db", "right", N1), ("pg", next_of_pg, N2)] {
            log.edit(service, |spec| {
                let mount = &mut spec.run_mut().mounts[0];
                mount.source = new.into();
                if is_shared {
                    mount.driver_options.insert("type".into(), "nfs".into());
                }
            });
            log.ok(Command::Advance {
                service: name(service),
                generation: log.service(service).generation,
                slots: log.state.intent.slots(&name(service), first_node).unwrap().clone(),
                surge: SlotSet::default(),
            });
        }

        for service in ["db", "pg"] {
            let slots = volumes::slots_in_circle(&log.state.intent, &name(service));
            assert_eq!(
                slots.len(),
                expected,
                "{service}: {format}, {rules}, {is_shared}, {next_of_pg}"
            );
        }

        // A paused `pg` keeps its old tasks, so `db` would stop its own in vain.
        log.ok(Command::EndRollout {
            service: name("pg"),
            generation: log.service("pg").generation,
            end: crate::state::RolloutEnd::Paused,
            message: String::new(),
        });
        assert!(volumes::slots_in_circle(&log.state.intent, &name("db")).is_empty());
    }
}
