//! Prints what a deployment or a rollback would change.

use model::api::{DeploymentView, ObjectChange};
use serde_json::json;

use super::effects;
use crate::{CommandResult, context::Context, output::stderr};

/// `auxiliary` is "would" or "will".
pub(super) fn describe(change: &ObjectChange, auxiliary: &str) -> String {
    let ObjectChange {
        kind,
        name,
        action,
        fields,
        ..
    } = change;
    let colon = if fields.is_empty() { "" } else { ": " };
    format!("{kind} {name} {auxiliary} be {action}{colon}{}\n", fields.join(", "))
}

/// `notes` are netctl's own, which it has printed already.
pub(super) fn print(cx: &Context, stack: &str, view: &DeploymentView, notes: &[String]) -> CommandResult {
    stderr(&String::from_iter(
        view.notes.iter().map(|note| format!("note: {note}\n")),
    ));
    stderr(&String::from_iter(
        view.warnings.iter().map(|warning| format!("warning: {warning}\n")),
    ));

    let mut lines = String::from_iter(view.changes.iter().map(|change| describe(change, "would")));
    if let Some(preview) = &view.preview {
        stderr(&effects::format_warnings(preview));
        lines.push_str(&effects::format(preview));
    }
    let notes = [notes, &view.notes].concat();
    let answer = json!({
        "stack": stack, "objects": view.changes, "preview": view.preview, "notes": notes, "warnings": view.warnings,
    });
    cx.out
        .print_result(&format!("{lines}nothing was changed"), stack, &answer)
}
