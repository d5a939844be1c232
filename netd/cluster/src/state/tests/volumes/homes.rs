//! Slots go to their data.

use super::*;

const BY_SLOT: &str = "data-{{.Task.Slot}}";

fn left_behind(log: &Log) -> Option<String> {
    let mut notices = volumes::all_left_behind(&log.state.intent).into_iter();
    notices.find(|left| left.service == name("db")).map(|left| left.message)
}

#[test]
fn a_slot_that_stays_waits_for_its_node_and_says_why() {
    for (loss, why, back) in [
        (down(N2, true), "is down", down(N2, false)),
        (
            availability(N2, Availability::Drain),
            "is drained",
            availability(N2, Availability::Active),
        ),
    ] {
        let mut log = written_on_n2(db("stay"));
        log.ok(loss);
        assert_waits(
            &log,
            &format!("db.1 waits for host2, which has its volume data and {why}"),
        );
        log.ok(back);
        assert_eq!(runs_on(&log), [N2]);
        assert_eq!(log.service("db").problem, None);
    }
}

#[test]
fn a_slot_that_moves_on_names_the_data_until_the_operator_decides() {
    for (decision, node) in [(choose(N2), N2), (forget(N2), N1)] {
        let mut log = written_on_n2(db("move"));
        log.ok(down(N2, true));
        survey(&mut log);
        log.ok(down(N2, false));
        assert_eq!(runs_on(&log), [N1]);
        assert!(left_behind(&log).unwrap().contains("netctl volume use data host2"));
        log.ok(decision);
        assert_eq!(runs_on(&log), [node]);
        let names_n1 = left_behind(&log).map(|notice| notice.contains("behind on host1"));
        assert_eq!(names_n1, (node == N2).then_some(true));
    }
}

#[test]
fn the_service_overrides_the_cluster_and_only_its_own_stay_covers_binds() {
    for (cluster, own, source, waits) in [
        ("move", None, "data", false),
        ("stay", None, "data", true),
        ("stay", Some("move"), "data", false),
        ("stay", None, "/srv/db", false),
        ("move", Some("stay"), "/srv/db", true),
        ("stay", None, "data-{{.Node.ID}}", false),
        ("stay", None, "", false),
    ] {
        let mut log = written_on_n2(mounting("db", &[source], json!({"volumes": own})));
        log.ok(setting(&log, "volumes", cluster));
        log.ok(down(N2, true));
        assert_eq!(runs_on(&log).is_empty(), waits, "{cluster} {own:?} {source}");
    }
}

#[test]
fn each_way_out_starts_a_waiting_slot() {
    let ways: [fn(&mut Log); 5] = [
        |log| _ = log.ok(forget(N2)),
        |log| _ = log.ok(choose(N1)),
        |log| _ = log.ok(setting(log, "volumes", "move")),
        |log| log.edit("db", |spec| spec.volumes = Some(model::spec::VolumePolicy::Move)),
        |log| log.edit("db", |spec| spec.run = Default::default()),
    ];
    for way in ways {
        let mut log = written_on_n2(mounting("db", &["data"], json!({})));
        log.ok(setting(&log, "volumes", "stay"));
        log.ok(down(N2, true));
        assert_waits(&log, "netctl volume rm data --node host2 --forget");
        way(&mut log);
        assert_eq!(runs_on(&log), [N1]);
    }
}

#[test]
fn a_new_constraint_does_not_part_a_slot_from_its_data() {
    let mut log = written_on_n2(db("stay"));
    log.edit("db", |spec| {
        spec.placement.constraints = vec!["node.role==manager".into()]
    });
    assert_waits(&log, "is excluded by");
}

#[test]
fn a_service_finds_its_data_after_a_removal_and_under_another_name() {
    for (service, policy) in [("db", "move"), ("db", "stay"), ("other", "move")] {
        let mut log = written_on_n2(db(policy));
        log.ok(remove_db());
        log.ok(mounting(service, &["data"], json!({"volumes": policy})));
        assert_eq!(node_of(&log, service, 1), Some(N2));
    }
}

#[test]
fn each_task_of_a_job_runs_on_the_data() {
    let mut log = written_on_n2(db("move"));
    log.ok(mounting(
        "dump",
        &["data"],
        json!({"replicas": 2, "job": {"max_concurrent": 1}}),
    ));
    for slot in [1, 2] {
        assert_eq!(node_of(&log, "dump", slot), Some(N2));
        log.ok(Command::EndJobTasks {
            service: name("dump"),
            generation: log.service("dump").generation,
            ends: JobEnds {
                completed: [(N2, SlotSet::from_iter([slot]))].into(),
                ..JobEnds::default()
            },
        });
        survey(&mut log);
    }
    assert_eq!(log.placed("dump"), "");
}

#[test]
fn replicas_with_one_volume_name_spread() {
    let mut log = written_on_n2(db("stay"));
    log.ok(scale("db", 3));
    assert_eq!(log.placed("db"), "n1=[(2, 2)] n2=[(1, 1)] n3=[(3, 3)]");
}

#[test]
fn imported_slots_keep_their_numbers_and_nodes() {
    let homes = |slots: &[(u32, NodeId)]| {
        Command::Volumes(VolumeChange::Homes {
            service: name("db"),
            slots: slots.iter().copied().collect(),
        })
    };
    for source in ["data", BY_SLOT] {
        let mut log = Log::without_format(2);
        log.ok(mounting("db", &[source], json!({"replicas": 0})));
        assert_eq!(log.no(homes(&[(1, N1), (1001, N2)])).code, Code::Invalid);
        assert_eq!(log.no(homes(&[(1, N1), (2, NodeId(9))])).code, Code::NotFound);
        log.ok(homes(&[(1, N2)]));
        log.ok(homes(&[(1, N3), (2, N3), (5, N1)]));
        for _ in 0..2 {
            log.ok(scale("db", 3));
            log.ok(Command::Rebalance {
                service: name("db"),
                budget: 9,
            });
            assert_eq!(log.placed("db"), "n1=[(5, 5)] n3=[(1, 2)]");
            log.ok(scale("db", 1));
        }
    }
}

#[test]
fn a_waiting_slot_keeps_its_number() {
    let mut log = written_on_n2(mounting("db", &[BY_SLOT], json!({"volumes": "stay"})));
    log.ok(down(N2, true));
    log.ok(scale("db", 2));
    assert_waits(&log, "its volume data-1");
    log.ok(down(N2, false));
    assert_eq!(log.placed("db"), "n1=[(2, 2)] n2=[(1, 1)]");
}

#[test]
fn a_start_first_update_adds_no_task_on_an_empty_volume() {
    let stand_in = SlotSet::STAND_INS + 1;
    for (source, policy, extra, is_alone, node) in [
        ("data", "move", 2, false, None),
        ("data", "move", 2, true, Some(N2)),
        ("data", "stay", 2, true, None),
        (BY_SLOT, "move", 2, true, None),
        (BY_SLOT, "move", stand_in, false, None),
        (BY_SLOT, "move", stand_in, true, Some(N2)),
    ] {
        let spec = json!({"volumes": policy, "update": {"order": "start-first"}});
        let mut log = written_on_n2(mounting("db", &[source], spec));
        log.ok(down(N1, is_alone));
        log.ok(down(N3, is_alone));
        log.edit("db", |spec| spec.command = vec!["new".into()]);
        log.ok(Command::Advance {
            service: name("db"),
            generation: log.service("db").generation,
            slots: SlotSet::default(),
            surge: SlotSet::from_iter([extra]),
        });
        assert_eq!(node_of(&log, "db", extra), node, "{source} {policy} {extra} {is_alone}");
        assert_eq!(runs_on(&log), [N2]);
    }
}

#[test]
fn a_confined_worker_attracts_nothing() {
    for (access, policy, node) in [
        ("operate", "move", Some(N3)),
        ("read", "move", Some(N1)),
        ("read", "stay", None),
    ] {
        let mut log = Log::without_format(2);
        let fields = serde_json::from_value(json!({"worker_access": access})).unwrap();
        let patch = model::fields::ObjectPatch::Cluster(model::fields::Patch::between(&Default::default(), &fields));
        log.ok(Command::SetFields { patch, command: None });
        log.ok(found(N3));
        log.ok(db(policy));
        assert_eq!(node_of(&log, "db", 1), node, "{access} {policy}");
        if node.is_none() {
            assert_waits(&log, "only the confined worker host3");
        }
        log.ok(choose(N3));
        assert_eq!(runs_on(&log), [N3]);
    }
}

#[test]
fn the_operator_chooses_among_unknown_copies() {
    let mut log = Log::without_format(2);
    log.ok(found(N2));
    log.ok(found(N3));
    log.ok(db("stay"));
    assert_waits(&log, "host2, host3 each have a volume data");
    log.ok(choose(N3));
    assert_eq!(runs_on(&log), [N3]);
    log.ok(scale("db", 2));
    survey(&mut log);
    assert!(log.no(choose(N1)).message.contains("each of host2, host3"));
}

#[test]
fn a_host_that_joins_again_gets_its_slot_back() {
    let again = NodeId(4);
    for claim in [found(again), choose(again)] {
        let mut log = written_on_n2(db("stay"));
        log.ok(Command::RemoveNode { node: N2 });
        log.ok(Command::AddNode(node(2, Role::Worker)));
        assert_waits(&log, "has left the cluster");
        assert!(volumes::orphaned_copies(&log.state.intent)[&again].contains("data"));
        log.ok(claim);
        assert_eq!(runs_on(&log), [again]);
        assert_eq!(copies(&log, "data", CopyState::Current), [again]);
    }
}

#[test]
fn a_volume_on_a_server_binds_no_slot() {
    let mut log = Log::without_format(1);
    log.ok(db("stay"));
    let (node, uses) = volumes::unrecorded_uses(&log.state.intent).pop_first().unwrap();
    log.ok(Command::Volumes(VolumeChange::Used {
        node,
        uses,
        unbound: ["data".into()].into(),
    }));
    log.ok(down(N1, true));
    assert_eq!(runs_on(&log), [N2]);
}

#[test]
fn only_a_fresh_answer_removes_a_deleted_copy() {
    let mut log = written_on_n2(db("stay"));
    assert!(volumes::idle_copies(&log.state.intent).is_empty());
    log.ok(remove_db());
    assert!(volumes::idle_copies(&log.state.intent)[&N2].contains("data"));
    assert_eq!(log.ok(missing(N2, 1)), Applied::Unchanged);
    log.ok(missing(N2, log.index));
    assert!(log.state.intent.register().volumes.is_empty());
}

#[test]
fn a_slot_that_stays_waits_while_its_volumes_are_on_two_nodes() {
    let mut log = written_on_n2(mounting("db", &["wal"], json!({})));
    log.ok(remove_db());
    log.ok(found(N3));
    log.ok(mounting("db", &["wal", "data"], json!({"volumes": "stay"})));
    assert_waits(&log, "netctl volume move data host2 --from host3");
    log.ok(forget(N3));
    assert_eq!(runs_on(&log), [N2]);
}

#[test]
fn a_reader_follows_its_writer_to_the_chosen_copy() {
    let mut log = written_on_n2(db("move"));
    log.ok(down(N2, true));
    survey(&mut log);
    log.ok(down(N2, false));
    let mount = json!({"type": "volume", "source": "data", "target": "/data", "read_only": true});
    log.ok(service_from("reader", json!({"run": {"mounts": [mount]}})));
    survey(&mut log);
    assert_eq!(node_of(&log, "reader", 1), Some(N1));
    log.ok(choose(N2));
    assert_eq!(node_of(&log, "reader", 1), Some(N2));
}

#[test]
fn a_slot_waits_for_the_node_of_its_data_during_an_outage() {
    use crate::node_monitor::outages::set_outage;

    let stopped = Some(model::Outage::NetdStopped);
    let mut log = written_on_n2(db("move"));
    log.ok(scale("db", 0));
    log.ok(set_outage(N2, None, stopped));
    log.ok(scale("db", 1));
    assert_eq!(node_of(&log, "db", 1), None);
    let problem = log.service("db").problem.clone().unwrap();
    assert!(
        problem.starts_with("db.1 waits for host2, where netd is stopped"),
        "{problem}"
    );

    log.ok(set_outage(N2, stopped, None));
    assert_eq!(node_of(&log, "db", 1), Some(N2));
}
