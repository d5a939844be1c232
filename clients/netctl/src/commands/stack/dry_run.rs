//! `stack deploy --dry-run`: lists what a plan would create, update, run and remove, and the leader's preview of it.

use std::collections::BTreeSet;

use model::{ApiError, api::StackPreview};
use netd_swarm::{file_versions::replace_in_routes, service};
use serde::Serialize;
use serde_json::{Value, json};

use super::plan::{Digest, Plan, Planner, force_restart, name_of};
use super::{effects, ended::Ended};
use crate::{CommandResult, context::Context, output::stderr};

#[derive(Serialize)]
pub(super) struct Change {
    kind: &'static str,
    name: String,
    action: &'static str,
    /// The paths of the changed fields. Their values are left out, since variables may hold passwords.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) fields: Vec<String>,
}

impl Change {
    pub(super) fn new(kind: &'static str, name: impl ToString, action: &'static str) -> Change {
        Change {
            kind,
            name: name.to_string(),
            action,
            fields: Vec::new(),
        }
    }

    /// `auxiliary` is "would" or "will".
    pub(super) fn line(&self, auxiliary: &str) -> String {
        let Change {
            kind,
            name,
            action,
            fields,
        } = self;
        let colon = if fields.is_empty() { "" } else { ": " };
        format!("{kind} {name} {auxiliary} be {action}{colon}{}\n", fields.join(", "))
    }
}

/// `preview` is `None` if the leader could not preview the whole stack.
pub(super) async fn print_changes(
    cx: &Context,
    planner: &Planner<'_>,
    plan: &Plan<'_>,
    preview: Option<&StackPreview>,
    notes: &[String],
) -> CommandResult {
    let mut changes = Vec::new();
    for (name, _) in &plan.networks {
        changes.push(Change::new("network", name, "created"));
    }
    for (kind, body) in &plan.files {
        if !planner.cluster.has_file(*kind, name_of(body)) {
            changes.push(Change::new(kind.noun(), name_of(body), "created"));
        }
    }
    for info in &plan.earlier_jobs {
        changes.push(Change::new("job", &info.name, "removed"));
    }
    for info in &plan.pruned {
        changes.push(Change::new("service", &info.name, "removed"));
    }
    changes.extend(service_changes(cx, plan).await?);
    for (name, _) in &plan.modes {
        changes.push(Change {
            fields: vec!["policy".to_owned()],
            ..Change::new("network", name, "updated")
        });
    }

    let mut lines = String::from_iter(changes.iter().map(|change| change.line("would")));
    match preview {
        Some(preview) => {
            stderr(&effects::format_warnings(preview));
            lines.push_str(&effects::format(preview));
        }
        None => stderr("note: routes, guards and data are not listed, since the stack is too large for one request\n"),
    }

    let answer = json!({"stack": planner.stack, "objects": changes, "preview": preview, "notes": notes});
    cx.out
        .print_result(&format!("{lines}nothing was changed"), planner.stack, &answer)
}

/// Predicts what happens to each service, and which of its `pre_start` jobs run before it.
async fn service_changes(cx: &Context, plan: &Plan<'_>) -> Result<Vec<Change>, ApiError> {
    let mut changes = Vec::new();
    // The services so far whose tasks would be replaced. Their dependants may restart with them.
    let mut replaced = Vec::new();
    for planned in &plan.services {
        let stored_spec = planned.stored.map(|info| &info.service.spec);
        for warning in service::label_warnings_for_change(planned.spec(), stored_spec) {
            stderr(&format!("warning: service {}: {warning}\n", planned.name));
        }

        let mut change = Change::new("service", &planned.name, "created");
        let mut starts_anew = planned.body["Mode"]["Replicated"]["Replicas"] != 0;
        if let Some(stored) = planned.stored {
            let mut body = planned.next_body(Digest::Keep);
            let (_, mut spec) = service::dry_run(&cx.client, &body).await?;
            replace_in_routes(&mut spec, &plan.secret_versions);
            change.fields = changed_fields("", &json!(stored.service.spec), &json!(spec));
            change.action = if !change.fields.is_empty() {
                "updated"
            } else if spec.job.is_some() {
                "run again"
            } else if planned.restarts_with(&replaced) {
                "restarted"
            } else if planned.ended != Ended::None {
                "partly restarted"
            } else {
                "unchanged"
            };

            if planned.restarts_with(&replaced) {
                force_restart(&mut body);
                spec = service::dry_run(&cx.client, &body).await?.1;
            }
            starts_anew = planned.starts_anew_with(&spec);
            if planned.is_replaced_by(&spec) {
                replaced.push(&planned.name);
            }
        }

        if starts_anew {
            for hook in planned.hooks {
                changes.push(Change::new("job", name_of(&hook.job(planned.body)), "run"));
            }
        }
        changes.push(change);
    }
    Ok(changes)
}

/// Returns the dotted paths of the fields that differ below `path`, ignoring annotations.
pub(super) fn changed_fields(path: &str, old: &Value, new: &Value) -> Vec<String> {
    match (old, new) {
        _ if old == new || path == ".annotations" => Vec::new(),
        (Value::Object(before), Value::Object(after)) => {
            let keys = BTreeSet::from_iter(before.keys().chain(after.keys())).into_iter();
            keys.flat_map(|key| changed_fields(&format!("{path}.{key}"), &old[key], &new[key]))
                .collect()
        }
        _ => vec![path.trim_start_matches('.').to_owned()],
    }
}
