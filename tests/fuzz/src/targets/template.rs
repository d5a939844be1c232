//! The fuzz target for templates in a task's settings: netd's placeholders and Go's language.

use cluster::files::TaskContext;
use model::{Intent, ServiceSpec};
use serde_json::json;

use super::sure;

pub(super) fn open(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let spec: ServiceSpec = sure(serde_json::from_value(
        json!({"labels": {"a": "b"}, "run": {"image": "a"}}),
    ));
    let task = TaskContext {
        intent: &Intent::default(),
        service: &sure("web".parse()),
        spec: &spec,
        slot: 1,
        node: sure(serde_json::from_str("1")),
        run: None,
    };
    let _ = model::spec::template::check_hostname(&text, task.service);
    task.fill(&text);
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let examples = [
        "{{.Service}}-{{.Slot}}",
        r#"{{printf "%03s %5.2f %q %x" .Task.Slot 1.5 'a' 255}} {{slice .Task.ID 0 8}}"#,
        r#"{{- if eq .Task.Slot "1" -}} a {{else}} {{index .Service.Labels `a` | len}} {{end}} {{/* why */}}"#,
        r#"{{define "t"}}{{join "," . "\u00e9"}}{{end}}{{range $k, $v := .Service.Labels}}{{template "t" $v}}{{end}}"#,
    ];
    examples.map(Vec::from).into()
}
