//! A cluster that uses nothing newer than release 0.2 writes exactly what that release writes.

use model::api::{FileKind, FileSpec};
use ring::digest::{SHA256, digest};
use serde_json::json;

use super::*;

/// Uses each way in which release 0.2 extends the formats of 0.1.
fn commands() -> Vec<Command> {
    let annotation = || BTreeMap::from([("a".to_owned(), Some("b".to_owned()))]);
    let (clock, time) = wall_clock(5000);
    let labelled = serde_json::from_value(json!({"labels": {"c": "d"}})).unwrap();
    let secret = FileSpec {
        annotations: BTreeMap::new(),
        data: model::api::Payload("text".into()),
        labels: BTreeMap::new(),
        template: false,
    };
    let everything = json!({
        "networks": ["app"], "lb": "rr", "sticky": {}, "names_before_ready": true, "ports_optional": true,
        "monitor_overlaps": true, "runner": "vm", "limits": {"pids": 64}, "run": {"image": "a:1"},
        "annotations": {"e": "f"}, "aliases": {"app": ["other"]},
    });
    let drain = Command::UpdateNode {
        node: NodeId(2),
        update: Availability::Drain.into(),
    };
    vec![
        init(),
        Command::SetSecrets([(clock, Some(time))].into()),
        Command::AddNode(node(2, Role::Worker)),
        service("web", 3, &["80:8080"]),
        network("app", labelled).annotated(annotation()),
        service_from("all", everything),
        service_from("job", json!({"job": {}})),
        Command::CreateFile {
            kind: FileKind::Secret,
            name: "key".into(),
            spec: secret,
        },
        Command::IfMatch {
            tags: vec!["17e9580676ca64ba".into()],
            command: Box::new(drain.annotated(annotation())),
        },
        Command::UpdateSettings(vec![]).annotated(annotation()),
        scale("web", 5),
        Command::RemoveService { name: name("all") },
        Command::RemoveNetwork { name: name("app") },
        Command::RemoveNode { node: NodeId(2) },
    ]
}

fn hash(bytes: &[u8]) -> String {
    let hash = digest(&SHA256, bytes);
    hash.as_ref()[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The hashes come from the code of release 0.2. A backup holds a snapshot.
#[test]
fn the_log_snapshots_intents_deltas_and_tags_stay_as_released() {
    let mut state = State::default();
    let mut written: BTreeMap<&str, Vec<u8>> = BTreeMap::new();
    for (index, command) in (1..).zip(commands()) {
        let envelope = Envelope {
            request: u128::from(index),
            time_ms: index,
            command,
        };
        let before = state.intent();
        state.apply(index, &envelope).unwrap();
        let delta = before.delta_to(&state.intent);
        let tag = envelope.command.object().and_then(|key| state.tag(&key));
        for (what, bytes) in [
            ("delta", serde_json::to_vec(&delta).unwrap()),
            ("intent", serde_json::to_vec(&*state.intent).unwrap()),
            ("log", envelope.encode().unwrap()),
            ("snapshot", state.encode().unwrap()),
            ("tag", tag.unwrap_or_default().into_bytes()),
        ] {
            written.entry(what).or_default().extend(bytes);
        }
    }
    let hashes = written.iter().map(|(what, bytes)| format!("{what} {}", hash(bytes)));
    assert_eq!(
        hashes.collect::<Vec<_>>(),
        [
            "delta b29f6cb137e3ee43",
            "intent 17d913ca0eddae50",
            "log e1bb540bb6e57107",
            "snapshot 34c2a77112a81b79",
            "tag d2ac275936832e9d"
        ]
    );
}
