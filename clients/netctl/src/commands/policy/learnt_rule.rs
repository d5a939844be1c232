//! Formats the lines of `netctl policy learn`, whose output is a shell script that adds the missing rules.

use model::api::PolicyEdge;

use super::allow_command;
use crate::output::counted;

/// Formats a time in the largest unit of which it has at least two, up to hours.
pub(super) fn format_span(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

/// Returns the command that allows the traffic of `edge`, with the number of its connections as a comment.
///
/// Traffic that has only ever been denied may be an attack, so its command is commented out.
pub(super) fn rule_command(edge: &PolicyEdge) -> String {
    let command = allow_command(edge.missing.as_deref().unwrap_or_default());
    match edge.connections() {
        0 => format!("# {command}  # denied, last {} ago\n", format_span(edge.idle_s)),
        count => format!("{command}  # {}\n", counted(count, "connection")),
    }
}
