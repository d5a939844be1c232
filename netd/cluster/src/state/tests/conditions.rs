//! Entity tags, notes, and the snapshot's extensions that hold them.

use super::*;

fn if_match(tag: &str, command: Command) -> Command {
    Command::IfMatch {
        tags: vec![tag.to_owned()],
        command: Box::new(command),
    }
}

fn drain() -> Command {
    Command::UpdateNode {
        node: NodeId(2),
        update: Availability::Drain.into(),
    }
}

const NODE_TAG: &str = "17e9580676ca64ba";

#[test]
fn tags_stay_as_released() {
    let intent = Log::without_format(0).state.intent();
    let tags = [
        etag::of_node(NodeId(2), Role::Worker, Availability::Active, &BTreeMap::new(), None),
        etag::of_network(&intent.networks[&name("default")]),
        etag::of_settings(&intent.settings),
    ];
    assert_eq!(tags, [NODE_TAG, "72cc8f927349d2f3", "7ac4b4393156fe1a"]);
}

#[test]
fn a_snapshot_keeps_notes_and_causes_behind_the_old_body() {
    let mut log = Log::without_format(1);
    log.ok(Command::SetNodeDown {
        node: NodeId(2),
        down: true,
    });
    log.ok(if_match(NODE_TAG, drain()));
    log.no(if_match(NODE_TAG, drain()));
    let bytes = log.state.encode().unwrap();
    let state = State::decode(&bytes).unwrap();
    let last = u128::from(log.index);
    assert_eq!(state.remembered(last - 1).unwrap().1, Some(Note::Node(NodeId(2))));
    let refusal = state.remembered(last).unwrap().0.unwrap_err();
    assert_eq!(model::ApiError::from(refusal).reason, "changed");
    assert!(state.newer_commands);
    // Release 0.1 reads it like this.
    assert_eq!(bytes[0], 2);
    assert_eq!(postcard::from_bytes::<State>(&bytes[1..]).unwrap().intent, state.intent);
}

#[test]
fn an_unknown_extension_is_refused_only_if_required() {
    let state = Log::without_format(0).state;
    let with = |required| {
        let list = vec![("later", required, vec![1u8])];
        State::decode(&postcard::to_extend(&(&state, list), vec![3]).unwrap())
    };
    assert_eq!(with(false).unwrap(), state);
    assert_eq!(with(true), Err(SnapshotError::UnknownExtension("later".into())));
}

#[test]
fn conditions_do_not_nest() {
    let decoded = |command| {
        Envelope::decode(
            &Envelope {
                request: 1,
                time_ms: 0,
                command,
            }
            .encode()
            .unwrap(),
        )
    };
    assert!(decoded(if_match("1", if_match("2", drain()))).is_err());
    assert!(decoded(if_match("1", drain())).is_ok());
}

#[test]
fn each_further_field_of_a_service_makes_its_command_newer() {
    use serde_json::json;
    assert!(!service_from("web", json!({"replicas": 2})).extends_original_layout());
    for spec in [
        json!({"limits": {"pids": 64}}),
        json!({"runner": "vm"}),
        json!({"names_before_ready": true}),
        json!({"job": {}}),
    ] {
        assert!(service_from("web", spec.clone()).extends_original_layout(), "{spec}");
    }
}
