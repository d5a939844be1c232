//! The register of volumes and writers: fixtures, and its place in the formats.

mod fences;
mod homes;
mod moves;
mod replica_files;
mod stay_all;
mod upgrade_to_7;
mod writers;

use model::{
    fields::{ClusterFields, ObjectPatch, Patch},
    intent::SlotSet,
    register::CopyState,
};
use netd_gossip::facts::Facts;
use serde_json::{Value, json};

use super::*;
use crate::{
    fences::FenceId,
    settings::SettingsChange,
    upgrade,
    volumes::{self, VolumeChange},
};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

/// A service that mounts these volumes, and binds these paths.
fn mounting(service: &str, sources: &[&str], mut spec: Value) -> Command {
    let mounts = sources.iter().enumerate().map(|(n, source)| {
        let kind = if volumes::is_bind(source) { "bind" } else { "volume" };
        json!({"type": kind, "source": source, "target": format!("/mnt/{n}")})
    });
    spec["run"] = json!({"image": "db", "mounts": Vec::from_iter(mounts)});
    service_from(service, spec)
}

fn db(policy: &str) -> Command {
    mounting("db", &["data"], json!({"volumes": policy}))
}

/// Three nodes. The service `db` has written to the volume `data` on n2, where a new service would not be placed.
fn written_on_n2(create: Command) -> Log {
    let mut log = Log::without_format(2);
    log.ok(down(N1, true));
    log.ok(create);
    survey(&mut log);
    log.ok(down(N1, false));
    assert_eq!(node_of(&log, "db", 1), Some(N2));
    log
}

/// Records the volumes of all placed slots, as the leader does once their tasks have begun.
fn survey(log: &mut Log) {
    for (node, uses) in volumes::unrecorded_uses(&log.state.intent()) {
        log.ok(Command::Volumes(VolumeChange::Used {
            node,
            uses,
            unbound: BTreeSet::new(),
        }));
    }
    assert_eq!(volumes::unrecorded_uses(&log.state.intent), BTreeMap::new());
}

fn down(node: NodeId, down: bool) -> Command {
    Command::SetNodeDown { node, down }
}

fn availability(node: NodeId, to: Availability) -> Command {
    Command::UpdateNode {
        node,
        update: to.into(),
    }
}

fn remove_db() -> Command {
    Command::RemoveService { name: name("db") }
}

fn found(node: NodeId) -> Command {
    Command::Volumes(VolumeChange::Found {
        node,
        volumes: ["data".into()].into(),
    })
}

fn missing(node: NodeId, seen: u64) -> Command {
    Command::Volumes(VolumeChange::Missing {
        node,
        volumes: ["data".into()].into(),
        seen,
    })
}

fn choose(node: NodeId) -> Command {
    Command::Volumes(VolumeChange::Choose {
        volume: "data".into(),
        node,
    })
}

fn forget(node: NodeId) -> Command {
    Command::Volumes(VolumeChange::Forget {
        volume: "data".into(),
        node,
    })
}

fn setting(log: &Log, key: &str, value: &str) -> Command {
    let intent = log.state.intent();
    let change = SettingsChange::parse([(key.into(), value.into())].into(), &intent.fields.cluster);
    change.unwrap().command(&intent).unwrap()
}

/// Changes the cluster's fields in one command, without the checks of the settings.
fn edit_cluster(log: &mut Log, edit: impl FnOnce(&mut ClusterFields)) {
    let before = ClusterFields::clone(&log.state.intent.fields.cluster);
    let mut after = before.clone();
    edit(&mut after);
    let patch = ObjectPatch::Cluster(Patch::between(&before, &after));
    log.ok(Command::SetFields { patch, command: None });
}

/// Sets the fields that finishing the upgrade to format 7 sets, with the cluster's policy `volumes`.
fn set_format_7(fields: &mut ClusterFields, volumes: &str) {
    let stays = volumes == "stay";
    fields.format = Some(model::Release(0, 7));
    fields.strict_protection = true;
    fields.volumes = stays.then_some(model::spec::VolumePolicy::Stay);
    fields.stay_all = stays;
}

fn node_of(log: &Log, service: &str, slot: u32) -> Option<NodeId> {
    let placed = log.state.intent.placements.get(&name(service))?;
    placed
        .iter()
        .find(|(_, slots)| slots.contains(slot))
        .map(|(node, _)| *node)
}

/// The nodes on which `db.1` may run now.
fn runs_on(log: &Log) -> Vec<NodeId> {
    let (intent, db) = (&log.state.intent, name("db"));
    let runs = |node: &NodeId| {
        intent.holds(&db, *node, 1) && volumes::hold_reason(intent, &db, log.service("db"), 1, *node).is_none()
    };
    intent.nodes.keys().copied().filter(runs).collect()
}

fn copies(log: &Log, volume: &str, state: CopyState) -> Vec<NodeId> {
    let all = volumes::recorded_copies(&log.state.intent).into_iter();
    all.filter(|copy| copy.name == volume && copy.state == state)
        .map(|copy| copy.node)
        .collect()
}

#[track_caller]
fn assert_waits(log: &Log, text: &str) {
    assert_eq!(node_of(log, "db", 1), None);
    let problem = log.service("db").problem.clone().unwrap_or_default();
    assert!(problem.contains(text), "{problem}");
}

#[test]
fn the_register_waits_for_format_4() {
    let gate = |log: &Log, command: &Command| upgrade::check_command(&log.state.intent(), command);
    let mut log = Log::without_format(0);
    let commands = [
        found(N1),
        Command::LiftFence(FenceId {
            service: name("db"),
            node: N1,
            revision: 1,
        }),
        db("stay"),
        service_from("db", json!({"stop_when_cut_off_ms": 1000})),
        setting(&log, "volumes", "stay"),
    ];
    for command in &commands {
        assert_eq!(gate(&log, command).unwrap_err().hint, "netctl cluster upgrade --finish");
    }
    log.ok(upgrade::tests::finish_command(&log.state.intent()));
    for command in &commands {
        gate(&log, command).unwrap();
    }
}

#[test]
fn the_commands_of_format_3_ignore_volumes_and_write_no_field() {
    let (mut with, mut without) = (Log::without_format(2), Log::without_format(2));
    with.ok(mounting("db", &["data"], json!({"replicas": 4})));
    without.ok(mounting("db", &[], json!({"replicas": 4})));
    for command in [
        down(N2, true),
        down(N2, false),
        Command::Rebalance {
            service: name("db"),
            budget: 9,
        },
        scale("db", 2),
        availability(N1, Availability::Drain),
        scale("db", 5),
        Command::RemoveNode { node: N3 },
    ] {
        assert_eq!(with.ok(command.clone()), without.ok(command));
        assert_eq!(with.placed("db"), without.placed("db"));
        assert_eq!(with.state.encode_fields(), Ok(None));
    }
}
