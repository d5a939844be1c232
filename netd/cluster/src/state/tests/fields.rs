//! Named fields, from the command to the snapshot and to a worker's intent. The field `example` stands for all.

use model::{
    Release,
    fields::{FieldSet, Fields, ObjectPatch, Patch},
    intent::{IntentDelta, ObjectKey},
};
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::upgrade;

const NODE: NodeId = NodeId(2);

/// Sets `example` to `[value]`, or resets it if the value is empty.
fn example<T: FieldSet>(value: &str) -> Patch<T> {
    let set = |value| serde_json::from_value::<T>(json!({"example": [value]})).unwrap();
    if value.is_empty() {
        return Patch::between(&set("any"), &T::default());
    }
    Patch::between(&T::default(), &set(value))
}

fn of_cluster(value: &str) -> ObjectPatch {
    ObjectPatch::Cluster(example(value))
}

fn of_network(network: &str, value: &str) -> ObjectPatch {
    ObjectPatch::Network(name(network), example(value))
}

fn of_node(value: &str) -> ObjectPatch {
    ObjectPatch::Node(NODE, example(value))
}

fn set(patch: ObjectPatch) -> Command {
    Command::SetFields { patch, command: None }
}

fn create_app(value: &str) -> Command {
    network("app", Default::default()).with_fields(of_network("app", value))
}

fn web(value: &str) -> Command {
    service_from("web", json!({"example": [value]}))
}

fn encoded(command: Command) -> Vec<u8> {
    let envelope = Envelope {
        request: 1,
        time_ms: 0,
        command,
    };
    envelope.encode().unwrap()
}

/// Replaces text by other text of its length, as if another release had written it.
fn rewritten(bytes: &[u8], from: &str, to: &str) -> Vec<u8> {
    let at = bytes.windows(from.len()).rposition(|text| text == from.as_bytes());
    let mut bytes = bytes.to_vec();
    bytes[at.unwrap()..][..from.len()].copy_from_slice(to.as_bytes());
    bytes
}

#[test]
fn the_stored_forms_stay() {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let patch = r#"{"node":[2,{"names":["example"],"values":{"example":["a"]}}]}"#;
    // Format, request, time, command, length of the text.
    let head = [1, 1, 0, 37, u8::try_from(patch.len()).unwrap()];
    assert_eq!(text(&encoded(set(of_node("a")))), format!("{}{patch}\0", text(&head)));
    // One further field, its variant, length of the text.
    assert!(encoded(web("a")).ends_with(b"\x01\x0a\x11{\"example\":[\"a\"]}"));
    let mut log = Log::without_format(1);
    log.ok(set(of_node("a")));
    let snapshot = log.state.encode().unwrap();
    let body = r#"{"release":[99,0],"objects":{"nodes":{"2":{"example":["a"]}}}}"#;
    assert_eq!(snapshot[0], 3, "the extension is required");
    assert!(text(&snapshot).ends_with(body), "{}", text(&snapshot));
}

#[test]
fn a_field_changes_the_tag_and_the_version_of_its_object() {
    for patch in [of_cluster, of_node, |value: &str| of_network("default", value)] {
        let mut log = Log::without_format(1);
        let (clock, time) = wall_clock(5000);
        log.ok(Command::SetSecrets([(clock, Some(time))].into()));
        let key = patch("a").object();
        let plain = log.state.tag(&key).unwrap();
        let once = Command::IfMatch {
            tags: vec![plain.clone()],
            command: Box::new(set(patch("a"))),
        };
        assert_eq!(log.ok(once.clone()), Applied::Done);
        let version = log.index;
        assert_eq!(log.no(once).code, Code::Conflict);
        assert_eq!(log.ok(set(patch("a"))), Applied::Unchanged);
        assert_eq!(log.state.intent.revision, version);
        assert_eq!(log.state.intent.meta(&key).version, version);
        log.ok(set(patch("")));
        assert_eq!(log.state.tag(&key), Some(plain));
        assert_eq!(log.state.intent.fields, Fields::default());
    }
}

#[test]
fn a_network_gets_its_fields_and_labels_at_once_and_loses_them_with_its_removal() {
    let create = || network("app", serde_json::from_value(json!({"labels": {"c": "d"}})).unwrap());
    let command = create().with_fields(of_network("app", "a")).annotated(BTreeMap::new());
    let in_other_order = create().annotated(BTreeMap::new()).with_fields(of_network("app", "a"));
    assert_eq!(command, in_other_order);
    let mut log = Log::without_format(1);
    log.ok(command);
    assert_eq!(log.state.intent.fields.network(&name("app")).example, ["a"]);
    assert_eq!(
        log.state.intent.record(&ObjectKey::Network(name("app"))).labels["c"],
        "d"
    );
    log.ok(set(of_node("b")));
    log.ok(Command::RemoveNetwork { name: name("app") });
    log.ok(Command::RemoveNode { node: NODE });
    assert_eq!(log.state.intent.fields, Fields::default());
}

#[test]
fn a_removed_network_takes_no_service_and_default_goes_only_with_the_field() {
    let mut log = Log::without_format(0);
    let default = name("default");
    let service = || service_from("web", json!({}));
    log.ok(set(ObjectPatch::removed(&default, true)));
    assert!(log.no(service()).message.contains("default was removed"));
    log.ok(set(ObjectPatch::removed(&default, false)));
    let remove = Command::RemoveNetwork { name: default.clone() };
    log.no(remove.clone());
    log.ok(remove.with_fields(ObjectPatch::removed(&default, true)));
    assert!(log.no(service()).message.contains("names no network"));
    log.ok(network("default", Default::default()));
    log.ok(service());
}

#[test]
fn a_process_cannot_join_a_network_of_docker() {
    let mut log = Log::without_format(0);
    let fields = serde_json::from_value(json!({"docker_network": "{}"})).unwrap();
    let patch = ObjectPatch::Network(name("lan"), Patch::between(&Default::default(), &fields));
    log.ok(network("lan", Default::default()).with_fields(patch));
    let refused = log.no(service_from("web", json!({"networks": ["lan"], "command": ["a"]})));
    assert!(refused.message.contains("only containers"));
    log.ok(service_from("web", json!({"networks": ["lan"], "run": {"image": "a"}})));
}

#[test]
fn a_repeated_creation_is_satisfied_only_by_equal_fields() {
    let mut log = Log::without_format(0);
    log.ok(create_app("a"));
    for (command, satisfied) in [
        (create_app("a"), true),
        (create_app("b"), false),
        (network("app", Default::default()), false),
    ] {
        log.no(command.clone());
        let (_, note) = log.state.remembered(log.index.into()).unwrap();
        assert_eq!(note.is_some(), satisfied, "{command:?}");
    }
}

#[test]
fn refusals_change_nothing() {
    let long = "x".repeat(model::limits::MAX_FIELDS_BYTES);
    let update = |node| Command::UpdateNode {
        node,
        update: NodeUpdate::default(),
    };
    let stranger = ObjectPatch::Node(NodeId(9), example("a"));
    let mut log = Log::without_format(1);
    for (command, code) in [
        (set(of_network("nope", "a")), Code::NotFound),
        (set(stranger.clone()), Code::NotFound),
        (update(NodeId(9)).with_fields(stranger), Code::NotFound),
        (update(NodeId(1)).with_fields(of_node("a")), Code::Invalid),
        (
            Command::RemoveNode { node: NODE }.with_fields(of_node("a")),
            Code::Invalid,
        ),
        (set(of_cluster(&long)), Code::Invalid),
        (create_app(&long), Code::Invalid),
        (web(&long), Code::Invalid),
    ] {
        assert_eq!(log.no(command).code, code);
    }
    // The log keeps refused commands, and an older manager would stop at them.
    assert_eq!(log.state.fields_release, Some(Release(99, 0)));
    assert_eq!(State::decode(&log.state.encode().unwrap()).unwrap(), log.state);
}

#[test]
fn a_rollback_keeps_a_field_that_changed_during_the_update() {
    let mut log = Log::without_format(1);
    log.ok(web("a"));
    log.edit("web", |spec| spec.command = vec!["other".into()]);
    log.edit("web", |spec| spec.example = vec!["b".into()]);
    log.ok(Command::Rollback { name: name("web") });
    assert_eq!(log.service("web").spec.command, ["serve"]);
    assert_eq!(log.service("web").spec.example, ["b"]);
}

#[test]
fn every_reader_stops_at_an_unknown_name_and_at_broken_json() {
    let damages = [("example", "unknown"), (r#"["a"]"#, r#"{"a"]"#), (r#"["a"]"#, "12345")];
    for command in [set(of_cluster("a")), set(of_node("a")), create_app("a"), web("a")] {
        let mut log = Log::without_format(1);
        let before = log.state.intent();
        log.ok(command.clone());
        let entry = encoded(command);
        let snapshot = log.state.encode().unwrap();
        let intent = serde_json::to_vec(&*log.state.intent).unwrap();
        let delta = serde_json::to_vec(&before.delta_to(&log.state.intent)).unwrap();
        for (from, to) in damages {
            assert!(Envelope::decode(&rewritten(&entry, from, to)).is_err());
            assert!(State::decode(&rewritten(&snapshot, from, to)).is_err());
            assert!(serde_json::from_slice::<Intent>(&rewritten(&intent, from, to)).is_err());
            assert!(serde_json::from_slice::<IntentDelta>(&rewritten(&delta, from, to)).is_err());
        }
    }
    let reset = encoded(set(of_node("")));
    assert!(Envelope::decode(&rewritten(&reset, "example", "unknown")).is_err());

    let mut log = Log::without_format(1);
    log.ok(set(of_node("a")));
    let snapshot = log.state.encode().unwrap();
    for (from, to) in [("example", "unknown"), ("nodes", "later")] {
        let error = State::decode(&rewritten(&snapshot, from, to)).unwrap_err();
        assert!(
            matches!(&error, SnapshotError::UnknownField(why) if why.contains(to)),
            "{error}"
        );
    }
}

#[test]
fn wrappers_nest_three_deep_at_most() {
    let update = Command::UpdateSettings(vec![]).with_fields(of_cluster("a"));
    let wrapped = |command: Command| Command::IfMatch {
        tags: vec![],
        command: Box::new(command.annotated([("a".into(), None)].into())),
    };
    assert!(Envelope::decode(&encoded(wrapped(update.clone()))).is_ok());
    assert!(Envelope::decode(&encoded(wrapped(update.with_fields(of_cluster("b"))))).is_err());
}

#[test]
fn a_field_waits_for_the_format_of_its_release() {
    let gate = |log: &Log, command: &Command| upgrade::check_command(&log.state.intent(), command);
    let mut log = Log::without_format(0);
    let of_0_3 = service_from("web", json!({"keep_ips": true}));
    let of_0_4 = service_from("web", json!({"behaviour": "swarm"}));
    assert!(gate(&log, &of_0_3).is_ok());
    assert_eq!(gate(&log, &of_0_4).unwrap_err().hint, "netctl cluster upgrade --finish");

    let finish = upgrade::tests::finish_command(&log.state.intent());
    assert!(gate(&log, &finish).is_ok());
    log.ok(finish);
    assert!(gate(&log, &of_0_4).is_ok());
    let annotated = create_app("a").annotated([("a".into(), None)].into());
    for command in [web("a"), set(of_cluster("a")), set(of_node("")), annotated] {
        let refusal = gate(&log, &command).unwrap_err().message;
        assert!(
            refusal.starts_with("the field example needs the format of netd 99.0"),
            "{refusal}"
        );
    }
}

fn any_command() -> impl Strategy<Value = Command> {
    (0..9, "[ab]?").prop_map(|(kind, value)| match kind {
        0 => set(of_cluster(&value)),
        1 => set(of_node(&value)),
        2 => set(of_network("app", &value)),
        3 => create_app(&value),
        4 => web(&value),
        5 => Command::UpdateSettings(vec![]).with_fields(of_cluster(&value)),
        6 => Command::RemoveNetwork { name: name("app") },
        7 => Command::RemoveService { name: name("web") },
        _ => Command::RemoveNode { node: NODE },
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_restored_manager_and_a_worker_agree_with_the_leader(commands in prop::collection::vec(any_command(), 1..20)) {
        let mut leader = Log::without_format(1);
        let mut restored = Log::without_format(1);
        let mut worker = Intent::clone(&leader.state.intent);
        for command in commands {
            prop_assert_eq!(leader.run(command.clone()), restored.run(command));
            let snapshot = restored.state.encode().unwrap();
            prop_assert_eq!(&snapshot, &leader.state.encode().unwrap());
            restored.state = State::decode(&snapshot).unwrap();
            prop_assert_eq!(&restored.state, &leader.state);

            let intent = leader.state.intent();
            if intent.revision != worker.revision {
                let sent = serde_json::to_vec(&worker.delta_to(&intent)).unwrap();
                prop_assert!(worker.apply(serde_json::from_slice(&sent).unwrap()));
            }
            worker = serde_json::from_slice(&serde_json::to_vec(&worker).unwrap()).unwrap();
            prop_assert_eq!(&worker, &*intent);
            prop_assert!(intent.fields.networks.keys().all(|name| intent.networks.contains_key(name)));
            prop_assert!(intent.fields.nodes.keys().all(|id| intent.nodes.contains_key(id)));
        }
    }
}
