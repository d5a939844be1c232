//! `stack deploy --dry-run`

use std::collections::BTreeSet;

use netd_swarm::service;
use serde::Serialize;
use serde_json::{Value, json};

use super::ended::Ended;
use super::plan::{Plan, Planner, name_in, restart};
use crate::{Run, context::Context, output::stderr};

#[derive(Serialize)]
struct Change {
    kind: &'static str,
    name: String,
    action: &'static str,
    /// Their values stay out, since variables may hold passwords.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    fields: Vec<String>,
}

impl Change {
    fn new(kind: &'static str, name: impl ToString, action: &'static str) -> Change {
        Change {
            kind,
            name: name.to_string(),
            action,
            fields: Vec::new(),
        }
    }

    fn line(&self) -> String {
        let Change {
            kind,
            name,
            action,
            fields,
        } = self;
        let colon = if fields.is_empty() { "" } else { ": " };
        format!("{kind} {name} would be {action}{colon}{}\n", fields.join(", "))
    }
}

pub(super) async fn show(cx: &Context, planner: &Planner<'_>, plan: &Plan<'_>, notes: &[String]) -> Run {
    let mut changes = Vec::from_iter(
        plan.networks
            .iter()
            .map(|(name, _)| Change::new("network", name, "created")),
    );
    let new_files = plan
        .files
        .iter()
        .filter(|(kind, body)| !planner.cluster.has_file(*kind, name_in(body)));
    changes.extend(new_files.map(|(kind, body)| Change::new(kind.noun(), name_in(body), "created")));
    changes.extend(
        plan.earlier_jobs
            .iter()
            .map(|info| Change::new("job", &info.name, "removed")),
    );
    changes.extend(
        plan.pruned
            .iter()
            .map(|info| Change::new("service", &info.name, "removed")),
    );
    let mut replaced = Vec::new();
    for planned in &plan.services {
        for warning in service::label_warnings(planned.spec()) {
            stderr(&format!("warning: service {}: {warning}\n", planned.name));
        }
        let mut change = Change::new("service", &planned.name, "created");
        let mut starts_anew = planned.body["Mode"]["Replicated"]["Replicas"] != 0;
        if let Some(stored) = planned.stored {
            let mut body = planned.next_body(true);
            let (_, mut spec) = service::dry_run(&cx.client, &body).await?;
            change.fields = differences("", &json!(stored.service.spec), &json!(spec));
            change.action = match change.fields.is_empty() {
                false => "updated",
                true if spec.job.is_some() => "run again",
                true if planned.restarts_with(&replaced) => "restarted",
                true if planned.ended != Ended::None => "partly restarted",
                true => "unchanged",
            };
            if planned.restarts_with(&replaced) {
                restart(&mut body);
                spec = service::dry_run(&cx.client, &body).await?.1;
            }
            starts_anew = planned.starts_anew_with(&spec);
            replaced.extend(planned.is_replaced_by(&spec).then_some(&planned.name));
        }
        let hooks = planned.hooks.iter().filter(|_| starts_anew);
        changes.extend(hooks.map(|hook| Change::new("job", name_in(&hook.job(planned.body)), "run")));
        changes.push(change);
    }
    changes.extend(plan.modes.iter().map(|(name, _)| Change {
        fields: vec!["policy".to_owned()],
        ..Change::new("network", name, "updated")
    }));
    let lines = String::from_iter(changes.iter().map(Change::line));
    let answer = json!({"stack": planner.stack, "objects": changes, "notes": notes});
    cx.out
        .done(&format!("{lines}nothing was changed"), planner.stack, &answer)
}

/// The paths of the fields that differ.
fn differences(path: &str, old: &Value, new: &Value) -> Vec<String> {
    match (old, new) {
        _ if old == new || path == ".annotations" => Vec::new(),
        (Value::Object(before), Value::Object(after)) => {
            let keys = BTreeSet::from_iter(before.keys().chain(after.keys())).into_iter();
            keys.flat_map(|key| differences(&format!("{path}.{key}"), &old[key], &new[key]))
                .collect()
        }
        _ => vec![path.trim_start_matches('.').to_owned()],
    }
}
