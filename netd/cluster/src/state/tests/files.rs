use model::api::{FileKind, FileSpec, Payload, TaskFiles};
use serde_json::json;

use super::*;

fn secret(name: &str, data: &str) -> Command {
    let spec = FileSpec {
        data: Payload(data.into()),
        template: data.contains("{{"),
        ..FileSpec::default()
    };
    Command::CreateFile {
        kind: FileKind::Secret,
        name: name.into(),
        spec,
    }
}

fn remove(name: &str) -> Command {
    Command::RemoveFile {
        kind: FileKind::Secret,
        name: name.into(),
    }
}

fn deliver(log: &Log, node: u64, generation: u64) -> Option<TaskFiles> {
    log.state
        .files
        .deliver(
            &log.state.intent,
            NodeId(node),
            &"web.1".parse().unwrap(),
            generation,
            None,
        )
        .ok()
}

#[test]
fn a_secret_follows_its_task_through_an_update() {
    let mut log = Log::new(1);
    for name in ["old", "new", "login"] {
        log.ok(secret(name, name));
    }
    log.ok(service_from(
        "web",
        json!({"run": {"image": "web", "registry_secret": "login", "secrets": [{"source": "old"}]}}),
    ));
    let first = log.service("web").generation;
    log.edit("web", |spec| spec.run_mut().secrets[0].source = "new".into());
    let generation = log.service("web").generation;
    let got = deliver(&log, 1, first).unwrap();
    assert_eq!(got.files[0].data.0, b"old");
    assert_eq!(got.registry_auth.unwrap().0, b"login");
    assert_eq!((deliver(&log, 2, first), deliver(&log, 1, generation)), (None, None));
    log.ok(Command::Advance {
        service: name("web"),
        generation,
        slots: [1].into_iter().collect(),
        surge: Default::default(),
    });
    assert_eq!(deliver(&log, 1, first), None);
    for name in ["old", "new", "login"] {
        assert_eq!(log.no(remove(name)).code, Code::Conflict, "{name}");
    }
    log.ok(Command::EndRollout {
        service: name("web"),
        generation,
        end: RolloutEnd::Completed,
        message: String::new(),
    });
    let remove_if = |tag: &str| Command::IfMatch {
        tags: vec![tag.into()],
        command: Box::new(remove("old")),
    };
    log.no(remove_if("2"));
    log.ok(remove_if("3"));
    assert_eq!(
        log.state.encode().unwrap()[0],
        3,
        "release 0.1 must refuse the snapshot"
    );
    assert!(!format!("{:?}", log.state).contains("110, 101, 119"));
}

#[test]
fn templates_expand_or_are_refused() {
    let bomb = r#"{{secret "large"}}"#.repeat(1000);
    for (template, expected) in [
        (r#"{{secret "a"}} {{ secret `alias` }}"#, Ok("A A")),
        ("a \n{{- .Task.Slot -}}\n b{{/* }} */}}", Ok("a1b")),
        (r#"{{"{{"}}{{env "E"}}{{env "NONE"}}"#, Ok("{{host1")),
        (
            r#"{{.Service.Labels.k}}{{index .Service.Labels "k"}} {{.Service.Name}}"#,
            Ok("vv web"),
        ),
        (r#"{{secret "foreign"}}"#, Err("does not have")),
        (r#"{{config "a"}}"#, Err("does not have")),
        ("\n{{if .Task}}", Err("line 2")),
        ("{{.Task", Err("line 1")),
        (bomb.as_str(), Err("exceed")),
    ] {
        let mut log = Log::new(0);
        log.ok(secret("a", "A"));
        log.ok(secret("foreign", "F"));
        log.ok(secret("large", &"x".repeat(10_000)));
        let secrets = json!([{"source": "t"}, {"source": "a", "target": "alias"}, {"source": "large"}]);
        let web = service_from(
            "web",
            json!({"env": {"E": "{{.Node}}"}, "labels": {"k": "v"}, "run": {"secrets": secrets}}),
        );
        match (log.run(secret("t", template)).and_then(|_| log.run(web)), expected) {
            (Ok((generation, _)), Ok(text)) => {
                assert_eq!(deliver(&log, 1, generation).unwrap().files[0].data.0, text.as_bytes())
            }
            (Err(e), Err(words)) => assert!(e.message.contains(words), "{e}"),
            other => panic!("{template}: {other:?}"),
        }
    }
}

#[test]
fn targets_are_plain_and_distinct() {
    let mut log = Log::new(0);
    log.ok(secret("a", "A"));
    for target in ["", "../b", "/", "b/", "/run/secrets/a", "a/b", "/run"] {
        let secrets = json!([{"source": "a"}, {"source": "a", "target": target}]);
        assert!(
            log.no(service_from("web", json!({"run": {"secrets": secrets}})))
                .message
                .contains("target")
        );
    }
}

#[test]
fn the_total_is_bounded() {
    let (mut state, largest) = (Log::new(0).state, "x".repeat(511_999));
    let stored = (0..70).filter(|n| state.execute(2, &secret(&n.to_string(), &largest)).is_ok());
    assert_eq!(stored.count(), 65);
    state.execute(3, &remove("0")).unwrap();
    state.execute(4, &secret("more", &largest)).unwrap();
}
