//! The words of tasks' messages from which a missing [`TaskReason`] is derived.
//!
//! Stored histories have these words, so they must not change. Code that writes such a message takes them from here, and
//! no other module searches for them.

use super::TaskReason;
use crate::pushed_image;

/// Part of the refusal of a host port, which a runner repeats in its task's status.
pub const PORT_IN_USE: &str = "of this host is in use by";
/// Part of each failure to install network policy.
pub const CANNOT_ENFORCE: &str = "this node cannot enforce policy";
/// The whole message of a draining task.
pub const DRAINING: &str = "draining";
/// Begins the message of a task that failed its health check. Also the whole `why` of such a backend.
pub const UNHEALTHY: &str = "unhealthy";
/// Begins the message of a task that exited. The number follows.
pub const EXIT_STATUS: &str = "exit status";
/// Begins the message of a process that a signal ended. The signal follows.
pub const KILLED_BY: &str = "killed by";
/// Begins the message of a task that may not use its data yet.
pub const WAITS: &str = "waits";
/// Begins the message of a task whose image is being pulled.
pub const PULLING: &str = "pulling";
const CHECK_OUTPUT_SEPARATOR: &str = ": ";

/// Writes the message for [`TaskReason::NewCheckFails`].
pub fn describe_failed_new_check(why: &str) -> String {
    format!("the new health check fails: {why}")
}

/// Writes the message for [`TaskReason::CheckUndecided`].
pub fn describe_undecided_check(failures: u32, retries: u32, why: &str) -> String {
    match failures {
        0 => format!("not healthy yet: {why}"),
        _ => format!("check failed {failures} of {retries} times: {why}"),
    }
}

/// Whether a task's message stands for `reason`.
pub(crate) fn task_message_means(message: &str, reason: TaskReason) -> bool {
    match reason {
        TaskReason::PortHeld => message.contains(PORT_IN_USE),
        TaskReason::CannotEnforce => message.contains(CANNOT_ENFORCE),
        TaskReason::AwaitsPushedImage => message.contains(pushed_image::PREFIX),
        TaskReason::AwaitsData => message.starts_with(&format!("{WAITS} ")),
        TaskReason::CheckUndecided => message.starts_with("not healthy yet: ") || message.starts_with("check failed "),
        TaskReason::NewCheckFails => message.starts_with("the new health check fails: "),
        TaskReason::Unhealthy => message.starts_with(UNHEALTHY),
        TaskReason::Draining => message == DRAINING,
        TaskReason::ContainerExited => message.starts_with(EXIT_STATUS),
        TaskReason::ExitedSuccessfully => message.contains(&format!("{EXIT_STATUS} 0,")),
        TaskReason::Pulling => message.contains(PULLING),
        TaskReason::Other => false,
    }
}

/// Appends the last line of a health check's output to `end`, which begins with [`EXIT_STATUS`] or [`KILLED_BY`].
pub fn append_check_output(end: &str, output: &str) -> String {
    format!("{end}{CHECK_OUTPUT_SEPARATOR}{output}")
}

/// Returns the text before a health check's output, if this line of a message or journal quotes one.
pub fn strip_check_output(line: &str) -> Option<&str> {
    let status_start = [EXIT_STATUS, KILLED_BY]
        .iter()
        .filter_map(|words| line.find(&format!("{words} ")))
        .min()?;
    let status_len = line[status_start..].find(CHECK_OUTPUT_SEPARATOR)?;
    Some(&line[..status_start + status_len])
}
