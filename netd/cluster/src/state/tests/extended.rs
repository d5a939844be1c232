//! Tests of the extended syntax, and of Go's templates.

use model::{
    ApiError,
    api::{FileKind, FileSpec, Payload, TaskIds},
};
use serde_json::{Value, json};

use super::*;
use crate::files::TaskContext;

const RUN: &str = "0a1b2c3d4e5f6g7h8i9jklmno";

fn needed_by(log: &Log, command: &Command) -> Result<Option<String>, ApiError> {
    extended_syntax::needed_by(&log.state.intent, &log.state.files, command)
}

fn config(name: &str, text: &str) -> Command {
    let spec = FileSpec {
        data: Payload(text.into()),
        template: true,
        ..FileSpec::default()
    };
    Command::CreateFile {
        kind: FileKind::Config,
        name: name.into(),
        spec,
    }
}

fn mount(mount: Value) -> Value {
    json!({"run": {"image": "web:1", "mounts": [mount]}})
}

#[test]
fn older_entries_are_refused_as_before() {
    let image = json!({"image": "web:1"});
    let services = [
        json!({"env": {"A": "{{if .Task}}a{{end}}"}}),
        json!({"hostname": "{{.Task.Slot | print}}", "run": image}),
        json!({"placement": {"constraints": ["engine.labels.a==b"]}}),
        json!({"placement": {"spread": ["engine.labels.a"]}}),
        mount(json!({"target": "data"})),
        mount(json!({"type": "bind", "source": "data", "target": "/data"})),
        mount(json!({"source": "{{print .Slot}}", "target": "/data"})),
    ];
    let services = services.map(|fields| service_from("web", fields));
    for command in services.into_iter().chain([config("c", "{{if .Task}}{{end}}")]) {
        let mut log = Log::without_format(0);
        assert!(needed_by(&log, &command).unwrap().is_some(), "{command:?}");
        log.no(command.clone());
        log.ok(extended_syntax::switch());
        log.ok(command);
    }
    let log = Log::without_format(0);
    let old = service_from("web", json!({"env": {"A": "{{.Task.ID}}"}, "run": image}));
    assert_eq!(needed_by(&log, &old).unwrap(), None);
    for name in ["2048", "Tasks"] {
        assert!(needed_by(&log, &service(name, 1, &[])).unwrap().is_some());
    }
    let removal = Command::RemoveService { name: name("7") };
    assert!(log.state.clone().try_with_extended_syntax(&removal).is_err());
}

#[test]
fn settings_expand_or_are_refused() {
    let costly = Err("too much work");
    let else_ifs = |count| ["{{if 0}}", &"{{else if 0}}".repeat(count), "{{end}}"].concat();
    for (template, expected) in [
        (r#"{{if eq .Task.Slot "3"}}{{.Service.Name}}{{end}}"#, Ok("Web")),
        (
            r#"{{printf "%02d" .Slot}}{{range .Service.Labels}} {{urlquery .}}{{end}}"#,
            Ok("03 a+b"),
        ),
        (r#"{{printf "%s%%%03s%2s" "a" .Task.Slot "b"}}"#, Ok("a%003 b")),
        ("{{slice .Task.ID 2 5}}", Ok("1b2")),
        ("{{.Task.Name | print}}", Ok("Web.3.0a1b2c3d4e5f6g7h8i9jklmno")),
        (r#"{{printf "%x" .Task.ID}}"#, Err("not change or test it")),
        ("{{if .Colour}}{{end}}", Err("unknown field Colour")),
        (r#"{{print (secret "a")}}"#, Err("secret")),
        ("{{if .Task}}", Err("missing or left over")),
        ("a{{end}}b", Err("missing or left over")),
        ("{{print .Slot", Err("is invalid")),
        ("ä{{range 2}}{{if false}}a{{else if true}}b{{end}}{{end}}c", Ok("äbbc")),
        (&else_ifs(128), Ok("")),
        (&else_ifs(50_000), costly),
        (
            &["{{", &"(".repeat(50_000), "1", &")".repeat(50_000), "}}"].concat(),
            Err("depth"),
        ),
        ("{{range 1000000}}{{range 1000000}}{{end}}{{end}}", costly),
        (r#"{{$a := "a"}}{{range 99}}{{$a = print $a $a}}{{end}}"#, costly),
        (
            r#"{{printf "%[1]*[1]d%[1]*[1]d%[1]*[1]d%[1]*[1]d%[1]*[1]d" 65000 | len}}"#,
            costly,
        ),
        (
            r#"{{define "a"}}{{if .}}{{template "a" slice . 1}}{{template "a" slice . 1}}{{end}}{{end}}{{template "a" .Node.ID}}"#,
            costly,
        ),
        (
            r#"{{define "a"}}{{template "a"}}{{end}}{{template "a"}}"#,
            Err("recursion"),
        ),
    ] {
        let log = Log::without_format(0);
        let fields = json!({"run": {"image": "web:1"}, "labels": {"k": "a b"}, "annotations": {"netd.name": "Web"}});
        let task = TaskContext {
            intent: &log.state.intent,
            service: &name("web"),
            spec: &serde_json::from_value(fields).unwrap(),
            slot: 3,
            node: NodeId(1),
            run: None,
        };
        match (task.try_fill(template), expected) {
            (Ok(text), Ok(expected)) => assert_eq!(TaskIds::insert_run(&text, RUN), expected),
            (Err(e), Err(words)) => assert!(e.message.rsplit("}} ").next().unwrap().contains(words), "{e}"),
            other => panic!("{template}: {other:?}"),
        }
    }
}

#[test]
fn only_files_with_the_runs_id_are_fetched_for_each_run() {
    for (template, without_run, with_run) in [
        ("{{.Task.Slot}}", "1", "1"),
        ("{{.Task.ID}}", "web.1", RUN),
        (r#"{{env "ID" | printf "%.3s"}}"#, "web", "0a1"),
    ] {
        let mut log = Log::without_format(0);
        log.ok(extended_syntax::switch());
        log.ok(config("c", template));
        let run = json!({"image": "web:1", "configs": [{"source": "c"}]});
        log.ok(service_from("web", json!({"env": {"ID": "{{.Task.ID}}"}, "run": run})));
        let (state, id, generation) = (&log.state, "web.1".parse().unwrap(), log.service("web").generation);
        let deliver = |run| {
            state
                .files
                .deliver(&state.intent, NodeId(1), &id, generation, run)
                .unwrap()
        };
        assert_eq!(deliver(None).files[0].data.0, without_run.as_bytes());
        assert_eq!(deliver(None).per_run, without_run != with_run);
        assert_eq!(deliver(Some(RUN)).files[0].data.0, with_run.as_bytes());
    }
}

#[test]
fn the_refusal_of_a_file_quotes_nothing() {
    let mut log = Log::without_format(0);
    log.ok(extended_syntax::switch());
    for (name, template, words) in [
        ("a", r#"{{secret "hunter2" | print}}"#, "does not have"),
        ("b", "{{if .hunter2}}{{end}}", "unknown field"),
        ("c", r#"{{range "hunter2"}}{{end}}"#, "wrong type"),
    ] {
        log.ok(config(name, template));
        let web = service_from("web", json!({"run": {"configs": [{"source": name}]}}));
        let message = needed_by(&log, &web).unwrap_err().message;
        assert!(message.contains(words) && !message.contains("hunter2"), "{message}");
    }
}

proptest::proptest! {
    #[test]
    fn no_template_panics(words in proptest::collection::vec(0..WORDS.len(), 0..12)) {
        let text: String = words.into_iter().flat_map(|at| [WORDS[at], " "]).collect();
        let _ = needed_by(&Log::without_format(0), &service_from("web", json!({"env": {"A": format!("{{{{{text}}}}}")}})));
    }
}

#[rustfmt::skip]
const WORDS: [&str; 20] = [
    "}}{{", "}}{{", "}}{{end}}{{", "if", "else", "range", "with", "define", "template", "\"ä%02s\"", ".Task.Slot", "$a", ":=", "|", "(", ")", "printf",
    "slice", "1", "-",
];
