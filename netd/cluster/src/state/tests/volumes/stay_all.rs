//! The policy `stay-all`, and the record of unnamed volumes.

use super::*;
use crate::volumes::{Group, UnnamedUse, Use};

const DERIVED: &str = "db_9ztnk37i_1";

fn stay_all() -> Value {
    json!({"volumes": "stay", "stay_all": true})
}

/// `node` reports that `db.1` has `volume` at `/data`.
fn report_unnamed(node: NodeId, volume: &str) -> Command {
    let found = UnnamedUse {
        service: name("db"),
        slot: 1,
        target: "/data".into(),
        volume: volume.into(),
    };
    Command::Volumes(VolumeChange::Inventory {
        node,
        unnamed: vec![found],
        binds: Vec::new(),
        unbound: BTreeSet::new(),
    })
}

/// `node` reports whether the bind of `db.1` at `path` is on its own disk.
fn report_bind(node: NodeId, path: &str, is_local: bool) -> Command {
    let bind = Use {
        service: name("db"),
        slot: 1,
        volume: path.into(),
        writes: true,
    };
    Command::Volumes(VolumeChange::Inventory {
        node,
        unnamed: Vec::new(),
        binds: vec![bind],
        unbound: BTreeSet::from_iter((!is_local).then(|| path.to_owned())),
    })
}

/// `db` runs on n2, and has data only in a volume that its image declares.
fn image_volume_on_n2(spec: Value) -> Log {
    let mut log = written_on_n2(mounting("db", &[], spec));
    log.ok(report_unnamed(N2, DERIVED));
    log
}

fn recorded_name(log: &Log) -> Option<String> {
    let of_slot = volumes::unnamed_of_slot(&log.state.intent, &name("db"), 1)?;
    Some(of_slot["/data"].name.clone())
}

#[test]
fn a_slot_waits_for_the_volume_of_its_image_and_returns_to_it() {
    let mut log = image_volume_on_n2(stay_all());
    log.ok(down(N2, true));
    assert_waits(
        &log,
        "waits for host2, which has its unnamed volume at /data and is down",
    );
    log.ok(down(N2, false));
    assert_eq!(runs_on(&log), [N2]);

    log.ok(scale("db", 0));
    log.ok(scale("db", 1));
    assert_eq!(runs_on(&log), [N2]);

    log.ok(remove_db());
    log.ok(mounting("db", &[], stay_all()));
    assert_eq!(runs_on(&log), [N2]);
}

#[test]
fn a_new_service_with_another_policy_inherits_no_unnamed_volume() {
    let mut log = image_volume_on_n2(stay_all());
    log.ok(remove_db());
    log.ok(mounting("db", &[], json!({"volumes": "stay"})));
    assert_eq!(recorded_name(&log), None);
    assert_eq!(copies(&log, DERIVED, CopyState::Current), [N2]);
}

#[test]
fn a_bind_holds_its_slot_only_if_it_is_data_on_the_nodes_disk() {
    for (setting_value, path, is_local, waits) in [
        ("stay-all", "/srv/db", true, true),
        ("stay-all", "/mnt/nfs/db", false, false),
        ("stay-all", "/var/run/docker.sock", true, false),
        ("stay", "/srv/db", true, false),
    ] {
        let mut log = written_on_n2(mounting("db", &[path], json!({})));
        log.ok(setting(&log, "volumes", setting_value));
        survey(&mut log);
        log.ok(report_bind(N2, path, is_local));
        assert_eq!(volumes::unrecorded_uses(&log.state.intent), BTreeMap::new());

        log.ok(down(N2, true));
        assert_eq!(runs_on(&log).is_empty(), waits, "{setting_value} {path}");
    }
}

#[test]
fn the_setting_places_a_stateless_service_as_before() {
    let (mut with, mut without) = (Log::without_format(2), Log::without_format(2));
    with.ok(setting(&with, "volumes", "stay-all"));
    for command in [
        mounting("db", &["/etc/localtime"], json!({"replicas": 4})),
        down(N2, true),
        scale("db", 7),
        availability(N1, Availability::Drain),
    ] {
        with.ok(command.clone());
        without.ok(command);
        survey(&mut with);
        assert_eq!(with.placed("db"), without.placed("db"));
    }
}

#[test]
fn a_node_can_neither_replace_a_recorded_volume_nor_name_any_other() {
    let mut log = written_on_n2(mounting("db", &[], stay_all()));
    for volume in ["shop_data", "web_9ztnk37i_1", "db_9ztnk37i_2", "db_../../.._1"] {
        log.ok(report_unnamed(N2, volume));
        assert_eq!(recorded_name(&log), None, "{volume}");
    }

    let random = "ab".repeat(32);
    log.ok(report_unnamed(N2, &random));
    log.ok(report_unnamed(N2, DERIVED));
    assert_eq!(recorded_name(&log), Some(random));
}

#[test]
fn a_recorded_volume_moves_with_the_named_ones_under_any_policy() {
    let mut log = written_on_n2(db("move"));
    log.ok(report_unnamed(N2, DERIVED));
    let group = Group::around(&log.state.intent, ["data".to_owned()].into(), N2);
    assert_eq!(Vec::from_iter(group.volumes), ["data", DERIVED]);
}

#[test]
fn a_forgotten_volume_frees_its_slot_on_workers_too() {
    let mut log = written_on_n2(mounting("db", &[], stay_all()));
    let mut on_worker = (*log.state.intent()).clone();
    let forget = Command::Volumes(VolumeChange::Forget {
        volume: DERIVED.into(),
        node: N2,
    });
    for command in [
        report_unnamed(N2, DERIVED),
        setting(&log, "volumes", "stay"),
        down(N2, true),
        forget,
    ] {
        let before = log.state.intent();
        log.ok(command);
        assert!(on_worker.apply(before.delta_to(&log.state.intent)));
        assert_eq!(on_worker.fields, log.state.intent.fields);
    }
    assert!(log.state.intent.fields.cluster.unnamed_volumes.is_empty());
    assert_eq!(runs_on(&log).len(), 1);
}

#[test]
fn data_that_the_services_own_move_leaves_behind_is_no_problem() {
    for (spec, accepted) in [(json!({}), false), (json!({"volumes": "move"}), true)] {
        let mut log = written_on_n2(mounting("db", &["data"], spec));
        log.ok(down(N2, true));
        survey(&mut log);

        let notices = volumes::all_left_behind(&log.state.intent);
        assert_eq!(Vec::from_iter(notices.iter().map(|notice| notice.accepted)), [accepted]);
        let problem = volumes::left_behind(&log.state.intent, &name("db"), log.service("db"));
        assert_eq!(problem.is_none(), accepted);
        let message = &notices[0].message;
        assert!(!message.contains("volume rm"), "its node may return: {message}");
    }
}

#[test]
fn a_volume_from_compose_keeps_its_target_after_a_removal_in_format_5() {
    let random = "ab".repeat(32);
    let mount = json!({"source": random, "target": "/data/", "labels": {model::STACK_LABEL: "shop"}});
    for (is_finished, target) in [(false, None), (true, Some("/data"))] {
        let mut log = written_on_n2(service_from("db", json!({"run": {"image": "db", "mounts": [mount]}})));
        if is_finished {
            log.ok(format_of(&log, model::Release(0, 5)));
        }
        log.ok(remove_db());

        let copy = volumes::recorded_copies(&log.state.intent).remove(0);
        assert_eq!(copy.former_users, [name("db")].into());
        assert_eq!(copy.unnamed_target.as_deref(), target);
    }
}

#[test]
fn stay_all_waits_for_format_5() {
    let mut log = Log::without_format(0);
    log.ok(format_of(&log, model::Release(0, 4)));
    let commands = [
        mounting("db", &[], stay_all()),
        setting(&log, "volumes", "stay-all"),
        report_unnamed(N1, DERIVED),
    ];
    for command in &commands {
        let refusal = upgrade::check_command(&log.state.intent(), command).unwrap_err();
        assert_eq!(refusal.hint, "netctl cluster upgrade --finish");
    }
}

fn format_of(log: &Log, release: model::Release) -> Command {
    let before = &*log.state.intent.fields.cluster;
    let mut after = before.clone();
    after.format = Some(release);
    Command::SetFields {
        patch: model::fields::ObjectPatch::Cluster(model::fields::Patch::between(before, &after)),
        command: None,
    }
}

#[test]
fn a_kept_volume_makes_an_update_stop_first_only_if_the_service_stays() {
    for (mut spec, has_additional_task) in [(stay_all(), false), (json!({}), true)] {
        spec["update"] = json!({"order": "start-first"});
        let mut log = image_volume_on_n2(spec);
        log.edit("db", |spec| spec.command = vec!["new".into()]);
        log.ok(Command::Advance {
            service: name("db"),
            generation: log.service("db").generation,
            slots: SlotSet::default(),
            surge: SlotSet::from_iter([2]),
        });
        assert_eq!(node_of(&log, "db", 2).is_some(), has_additional_task);
    }
}

#[test]
fn a_restore_learns_from_the_survivors_which_volumes_were_kept_since_the_backup() {
    use crate::{recovery::Survivor, state::Restart};

    const OLDER: &str = "db_00000000_1";
    type Edit = fn(&mut Log);
    let backups: [(&str, Edit, Option<&str>); 3] = [
        ("without the volume", |_| {}, Some(DERIVED)),
        ("without the service", |log| _ = log.ok(remove_db()), None),
        (
            "with another volume",
            |log| _ = log.ok(report_unnamed(N2, OLDER)),
            Some(OLDER),
        ),
    ];
    for (backup, edit, recorded) in backups {
        let mut original = written_on_n2(mounting("db", &[], json!({})));
        original.ok(down(N3, true));
        original.ok(report_unnamed(N2, DERIVED));
        let held = original.state.intent();

        let mut restored = written_on_n2(mounting("db", &[], json!({})));
        edit(&mut restored);
        std::sync::Arc::make_mut(&mut restored.state.intent)
            .fields
            .cluster
            .format = Some(model::format::PREVIOUS);
        let from_backup = Restart {
            from_backup: true,
            ..Restart::default()
        };
        restored
            .state
            .recover_as_only_manager(&node(1, Role::Manager), from_backup)
            .unwrap();
        restored.index = restored.state.applied;

        let survivor = Box::new(Survivor::compare(&held, &restored.state.intent(), N2));
        let is_named_as_lost = survivor.lost.iter().any(|line| line.contains(DERIVED));
        restored.ok(Command::Meet { node: N2, survivor });
        assert_eq!(recorded_name(&restored).as_deref(), recorded, "{backup}");
        assert_eq!(is_named_as_lost, recorded != Some(DERIVED), "{backup}");
    }
}

#[test]
fn a_renamed_service_finds_the_files_in_its_bind() {
    for (policy, goes_to_files) in [(stay_all(), true), (json!({"volumes": "stay"}), false)] {
        let mut log = written_on_n2(mounting("db", &["/srv/db"], policy.clone()));
        log.ok(remove_db());
        log.ok(mounting("postgres", &["/srv/db"], policy));
        assert_eq!(node_of(&log, "postgres", 1) == Some(N2), goes_to_files);
    }
}

fn stay_all_on_n1() -> Value {
    let mut spec = stay_all();
    spec["placement"] = json!({"constraints": ["node.hostname==host1"]});
    spec
}

/// Adds the service `other`, which runs another program than `db`, and writes to `path` on n1.
fn also_written_on_n1(log: &mut Log, path: &str) {
    let mut create = mounting("other", &[path], stay_all_on_n1());
    if let Command::CreateService { spec, .. } = &mut create {
        spec.command = vec!["other".into()];
    }
    log.ok(create);
    survey(log);
    assert!(log.state.intent.register().volumes[path].copies.contains_key(&N1));
}

#[test]
fn a_shared_bind_leads_no_new_slot_away_from_its_volume() {
    let mut log = written_on_n2(mounting("db", &["/srv/backups", "data"], stay_all()));
    also_written_on_n1(&mut log, "/srv/backups");

    log.ok(mounting("postgres", &["/srv/backups", "data"], stay_all()));
    assert_eq!(node_of(&log, "postgres", 1), Some(N2));

    log.ok(down(N2, true));
    log.ok(mounting("late", &["/srv/backups", "data"], stay_all()));
    assert_eq!(node_of(&log, "late", 1), None);
}

#[test]
fn a_shared_volume_leads_no_new_slot_away_from_its_bind() {
    let mut log = written_on_n2(mounting("db", &["certs", "/srv/db"], stay_all()));
    also_written_on_n1(&mut log, "certs");
    log.ok(remove_db());

    log.ok(mounting("postgres", &["certs", "/srv/db"], stay_all()));
    assert_eq!(node_of(&log, "postgres", 1), Some(N2));
}

#[test]
fn a_live_twin_leads_no_renamed_service_away_from_its_bind() {
    // The register knows the shared volumes only on n1. With more of them there than binds on n2, the slot waits.
    for (shared, expected) in [(vec!["uploads"], Some(N2)), (vec!["uploads", "certs"], None)] {
        let mut log = written_on_n2(mounting("db", &["/srv/db"], stay_all()));
        log.ok(mounting("twin", &shared, stay_all_on_n1()));
        survey(&mut log);
        log.ok(remove_db());

        let sources = [&["/srv/db"], &shared[..]].concat();
        log.ok(mounting("postgres", &sources, stay_all()));
        assert_eq!(node_of(&log, "postgres", 1), expected, "{shared:?}");
    }
}

#[test]
fn replicas_are_not_advised_to_share_one_node() {
    let mut log = written_on_n2(mounting("db", &["/srv/db"], stay_all()));
    also_written_on_n1(&mut log, "/srv/db");
    let mut on_n3 = stay_all();
    on_n3["placement"] = json!({"constraints": ["node.hostname==host3"]});
    log.ok(mounting("third", &["/srv/db"], on_n3));
    survey(&mut log);
    log.ok(Command::RemoveService { name: name("other") });

    let mut two = stay_all();
    two["replicas"] = json!(2);
    log.ok(mounting("postgres", &["/srv/db"], two));
    let problem = log.service("postgres").problem.clone().unwrap();
    assert!(problem.ends_with("node.hostname!=NODE"), "{problem}");

    let not_on_n1 = serde_json::from_value(json!({"constraints": ["node.hostname!=host1"]})).unwrap();
    log.edit("postgres", |spec| spec.placement = not_on_n1);
    assert_eq!([1, 2].map(|slot| node_of(&log, "postgres", slot)), [Some(N2), Some(N3)]);
}

#[test]
fn a_renamed_service_prefers_the_bind_of_its_former_self() {
    let mut replacing = stay_all();
    replacing["annotations"] = json!({"netd.stack.replaces": "db"});

    for (is_pruned, spec) in [(true, stay_all()), (false, replacing)] {
        let mut log = written_on_n2(mounting("db", &["/srv/db"], stay_all()));
        also_written_on_n1(&mut log, "/srv/db");
        if is_pruned {
            log.ok(remove_db());
        }
        log.ok(mounting("postgres", &["/srv/db"], spec));
        assert_eq!(node_of(&log, "postgres", 1), Some(N2), "pruned: {is_pruned}");
    }
}

#[test]
fn a_new_slot_waits_if_earlier_services_have_its_bind_on_two_nodes() {
    // In a renamed stack, `db` still exists.
    for is_db_removed in [true, false] {
        let mut log = written_on_n2(mounting("db", &["/srv/db"], stay_all()));
        also_written_on_n1(&mut log, "/srv/db");
        log.ok(Command::RemoveService { name: name("other") });
        if is_db_removed {
            log.ok(remove_db());
        }

        log.ok(mounting("postgres", &["/srv/db"], stay_all()));
        let problem = log.service("postgres").problem.clone().unwrap();
        assert!(problem.contains("in /srv/db on host1 (other), host2 (db)"), "{problem}");

        let on_n2 = serde_json::from_value(json!({"constraints": ["node.hostname==host2"]})).unwrap();
        log.edit("postgres", |spec| spec.placement = on_n2);
        assert_eq!(node_of(&log, "postgres", 1), Some(N2));
    }
}

#[test]
fn a_bind_on_a_removed_node_holds_no_new_service_back() {
    let mut log = written_on_n2(mounting("db", &["/srv/db"], stay_all()));
    log.ok(remove_db());
    log.ok(down(N2, true));
    log.ok(Command::RemoveNode { node: N2 });

    log.ok(mounting("postgres", &["/srv/db"], stay_all()));
    assert!(node_of(&log, "postgres", 1).is_some());
}
