use model::{Meta, intent::ObjectKey};

use super::*;

fn set_clock(log: &mut Log, unix_ms: u64) {
    let (name, time) = wall_clock(unix_ms);
    log.ok(Command::SetSecrets([(name, Some(time))].into()));
}

fn web(log: &Log) -> Meta {
    log.state.intent.meta(&ObjectKey::Service(name("web")))
}

/// Returns the format of the snapshot.
fn reread(log: &Log) -> u8 {
    let bytes = log.state.encode().unwrap();
    assert_eq!(State::decode(&bytes).unwrap(), log.state);
    bytes[0]
}

#[test]
fn a_service_of_the_first_release_keeps_its_id_and_gets_times() {
    let mut log = Log::without_format(1);
    log.ok(service("web", 2, &[]));
    let first = web(&log);
    assert_eq!(
        (&*first.id, first.created_ms, first.version),
        ("yenug1icmnn74z90ynb4ckm8e", 0, log.index)
    );

    set_clock(&mut log, 5000);
    log.time += 10;
    log.edit("web", |spec| spec.command = vec!["other".into()]);
    let mut expected = Meta {
        updated_ms: 5010,
        version: log.index,
        rollout_started_ms: Some(5010),
        ..first
    };
    assert_eq!(web(&log), expected);
    log.time += 10;
    log.ok(Command::EndRollout {
        service: name("web"),
        generation: log.index,
        end: RolloutEnd::Completed,
        message: String::new(),
    });
    expected.rollout_ended_ms = Some(5020);
    assert_eq!(web(&log), expected);
    assert_eq!(
        (reread(&log), log.state.newer_commands),
        (2, false),
        "release 0.1 still reads both"
    );

    log.ok(Command::RemoveService { name: name("web") });
    assert!(log.state.intent.records.is_empty());
    log.ok(service("web", 2, &[]));
    assert!(web(&log).id != expected.id && web(&log).created_ms == 5020);
    log.no(Command::RemoveService { name: name("a_b") });
    assert!(log.state.newer_commands);
}

#[test]
fn annotations_change_the_version_and_the_tag_of_a_node() {
    let (mut log, node) = (Log::without_format(1), NodeId(2));
    let key = ObjectKey::Node(node);
    set_clock(&mut log, 5000);
    let annotate = |text: &str| {
        Command::UpdateNode {
            node,
            update: NodeUpdate::default(),
        }
        .annotated([("a".into(), Some(text.into()))].into())
    };
    let once = Command::IfMatch {
        tags: vec![log.state.tag(&key).unwrap()],
        command: Box::new(annotate("1")),
    };
    assert_eq!(log.ok(once.clone()), Applied::Done);
    let version = log.index;
    assert_eq!(log.no(once).code, Code::Conflict);
    assert_eq!(log.ok(annotate("1")), Applied::Unchanged);
    assert_eq!(log.no(annotate(&"x".repeat(64 << 10))).code, Code::Invalid);
    log.ok(Command::SetNodeDown { node, down: true });
    assert_eq!(log.state.intent.meta(&key).version, version);
    assert_eq!(reread(&log), 3);
}
