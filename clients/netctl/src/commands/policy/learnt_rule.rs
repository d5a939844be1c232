//! A missing rule as a line of `netctl policy learn`.

use model::api::PolicyEdge;

use super::allow_command;
use crate::output::counted;

pub(super) fn span(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

/// What has never passed may be an attack, so its line is a comment.
pub(super) fn command(edge: &PolicyEdge) -> String {
    let command = allow_command(edge.missing.as_deref().unwrap_or_default());
    match edge.connections() {
        0 => format!("# {command}  # denied, last {} ago\n", span(edge.idle_s)),
        count => format!("{command}  # {}\n", counted(count, "connection")),
    }
}
