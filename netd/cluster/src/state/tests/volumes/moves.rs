//! Moves of volumes.

use model::ServiceSpec;
use proptest::{prelude::*, test_runner::RngSeed};

use super::*;
use crate::volumes::{Group, Use};

fn group_move(log: &Log, from: NodeId, to: NodeId) -> VolumeChange {
    let volumes = Group::around(&log.state.intent, ["data".into()].into(), from).volumes;
    VolumeChange::BeginMove {
        volume: "data".into(),
        volumes,
        from,
        to,
    }
}

fn begin(log: &Log, from: NodeId, to: NodeId) -> Command {
    Command::Volumes(group_move(log, from, to))
}

fn end(began: u64, failure: Option<&str>) -> Command {
    Command::Volumes(VolumeChange::EndMove {
        volume: "data".into(),
        began,
        failure: failure.map(Into::into),
    })
}

fn cancel() -> Command {
    Command::Volumes(VolumeChange::CancelMove { volume: "data".into() })
}

/// A late answer of `node`: `db.1` has run there.
fn used(node: NodeId) -> Command {
    let uses = vec![Use {
        service: name("db"),
        slot: 1,
        volume: "data".into(),
        writes: true,
    }];
    Command::Volumes(VolumeChange::Used {
        node,
        uses,
        unbound: BTreeSet::new(),
    })
}

#[test]
fn a_move_stops_the_task_and_starts_it_on_the_target() {
    let mut log = written_on_n2(db("move"));
    for (from, to) in [(N2, N3), (N3, N2)] {
        log.ok(begin(&log, from, to));
        let began = log.index;
        assert_eq!(runs_on(&log), []);
        for command in [forget(from), choose(to), begin(&log, from, N1)] {
            assert!(log.no(command).message.contains("is being moved"));
        }
        assert_eq!(log.ok(missing(to, log.index)), Applied::Unchanged);
        log.ok(end(began, None));
        assert_eq!(runs_on(&log), [to]);
        assert!(log.state.intent.leaving.is_empty());
        assert_eq!(copies(&log, "data", CopyState::Outdated), [from]);
        assert!(log.no(begin(&log, from, N1)).message.contains("not the current one"));
    }
}

#[test]
fn a_lost_copy_names_all_earlier_ones_and_chooses_none() {
    let mut log = written_on_n2(db("stay"));
    edit_cluster(&mut log, |fields| set_format_7(fields, "stay"));
    for (from, to) in [(N2, N3), (N3, N1)] {
        log.ok(begin(&log, from, to));
        log.ok(end(log.index, None));
    }
    log.ok(down(N1, true));
    assert_waits(&log, "copies on host2, host3, then: netctl volume use data NODE");
}

#[test]
fn a_broken_move_leaves_the_task_on_the_source_and_can_be_repeated() {
    let breaks: [fn(u64) -> Command; 3] = [
        |began| end(began, Some("no room")),
        |_| cancel(),
        |_| Command::RemoveNode { node: N3 },
    ];
    for broken in breaks {
        let mut log = written_on_n2(db("stay"));
        log.ok(begin(&log, N2, N3));
        let first = log.index;
        log.ok(broken(first));
        log.ok(end(first, None));
        assert_eq!(runs_on(&log), [N2]);
        log.ok(begin(&log, N2, N1));
        let second = log.index;
        assert_eq!(log.ok(end(first, None)), Applied::Unchanged);
        log.ok(end(second, None));
        assert_eq!(runs_on(&log), [N1]);
    }
}

#[test]
fn a_compose_project_moves_as_one_and_is_bound_to_the_target() {
    let bound = |project: &str| {
        let labels = json!({"com.docker.stack.namespace": project, (ServiceSpec::HOME_LABEL): "host2"});
        json!({"volumes": "stay", "labels": labels, "placement": {"constraints": ["node.hostname==host2"]}})
    };
    let mut log = written_on_n2(mounting("db", &["data"], bound("shop")));
    log.ok(mounting("files", &["uploads"], bound("shop")));
    log.ok(mounting("web", &[], bound("shop")));
    log.ok(mounting("blog", &["posts"], bound("blog")));
    survey(&mut log);
    let generation = log.service("web").generation;
    log.state.clone().try_volume_change(&group_move(&log, N2, N3)).unwrap();
    log.ok(begin(&log, N2, N3));
    log.ok(end(log.index, None));
    for service in ["db", "files", "web"] {
        let spec = &log.service(service).spec;
        assert_eq!(node_of(&log, service, 1), Some(N3), "{service}");
        assert_eq!(spec.placement.constraints, ["node.hostname==host3"]);
        assert_eq!(spec.labels[ServiceSpec::HOME_LABEL], "host3");
    }
    assert_eq!(log.service("web").generation, generation);
    assert_eq!(copies(&log, "uploads", CopyState::Current), [N3]);
    assert_eq!(node_of(&log, "blog", 1), Some(N2));
}

#[test]
fn a_move_that_would_lose_data_or_work_is_refused() {
    let on_n3 = json!({"placement": {"constraints": ["node.hostname==host3"]}});
    let global = json!({"mode": "global", "placement": {"constraints": ["node.hostname==host2"]}});
    for (other, why) in [
        (on_n3, "has data of its own"),
        (global, "uses each node's own copy"),
        (json!({"job": {}}), "would lose its work"),
        (json!({"runner": "mine"}), "another runner"),
    ] {
        let mut log = written_on_n2(db("stay"));
        log.ok(mounting("other", &["data"], other));
        let refusal = log.no(begin(&log, N2, N3));
        assert!(refusal.message.contains(why), "{refusal}");
    }
}

#[test]
fn a_trial_refuses_a_target_that_cannot_run_the_task() {
    for policy in ["move", "stay"] {
        for obstacle in [
            down(N3, true),
            availability(N3, Availability::Drain),
            availability(N3, Availability::Pause),
        ] {
            let mut log = written_on_n2(db(policy));
            let before = log.state.clone();
            log.ok(obstacle);
            for change in [
                group_move(&log, N2, N3),
                VolumeChange::Choose {
                    volume: "data".into(),
                    node: N3,
                },
            ] {
                before.clone().try_volume_change(&change).unwrap();
                let refusal = log.state.clone().try_volume_change(&change).unwrap_err();
                assert!(refusal.message.contains("db could not run on host3"), "{refusal}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(96) })]

    /// `Log::run` also checks that each snapshot has the whole state.
    #[test]
    fn exactly_one_copy_is_current_and_a_worker_knows_which(
        steps in prop::collection::vec((0..16, 1..4u64, any::<bool>()), 1..40),
    ) {
        let create = || {
            let order = json!({"order": "stop-first"});
            let spec = json!({"volumes": "stay", "stop_when_cut_off_ms": 1000, "update": order, "rollback": order});
            mounting("db", &["data", "wal"], spec)
        };
        let mut log = written_on_n2(create());
        let mut worker = Intent::clone(&log.state.intent);
        let (mut home, mut target, mut began) = (N2, None, 0);
        for (kind, node, flag) in steps {
            let node = NodeId(node);
            let command = match kind {
                0..4 => Command::Volumes(VolumeChange::BeginMove {
                    volume: "data".into(),
                    volumes: ["data".into(), "wal".into()].into(),
                    from: home,
                    to: node,
                }),
                4..7 => end(began, None),
                7 => end(began, Some("no room")),
                8 => cancel(),
                9 => down(node, flag),
                10 => availability(node, if flag { Availability::Drain } else { Availability::Active }),
                11 if flag => Command::RemoveNode { node },
                12 if flag => remove_db(),
                13 => used(node),
                14 => setting(&log, "volumes", if flag { "stay" } else { "move" }),
                _ => create(),
            };
            let is_applied = log.run(command).is_ok();
            let intent = log.state.intent();
            match kind {
                0..4 if is_applied => (target, began) = (Some(node), log.index),
                4..7 => home = target.take().filter(|to| intent.nodes.contains_key(to)).unwrap_or(home),
                7 | 8 => target = None,
                _ => {}
            }
            for volume in ["data", "wal"] {
                prop_assert_eq!(copies(&log, volume, CopyState::Current), [home]);
            }
            let running = runs_on(&log);
            prop_assert!(running.is_empty() || (running == [home] && target.is_none()));
            let is_ready = intent.nodes.get(&home).is_some_and(|n| !n.down && n.availability == Availability::Active);
            if is_ready && target.is_none() && !intent.services.is_empty() {
                prop_assert_eq!(running, [home]);
            }
            if intent.revision != worker.revision {
                let sent = serde_json::to_vec(&worker.delta_to(&intent)).unwrap();
                prop_assert!(worker.apply(serde_json::from_slice(&sent).unwrap()));
            }
            prop_assert_eq!(&worker, &*intent);
        }
    }
}
