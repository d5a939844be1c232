//! Recognises netd's own messages in output that has passed through another program, such as dockerd or ssh.

/// Part of netd-runc's refusal of a container that is no task.
pub const ONLY_FOR_TASKS: &str = "only for netd's tasks";
/// Part of the output of `netd-run setup-docker` if the engine is down. The command succeeds nevertheless.
pub const DOCKER_DOES_NOT_ANSWER: &str = "does not answer";

/// Whether an error of dockerd quotes netd-runc's refusal of a container that is no task.
pub fn is_not_a_task(message: &str) -> bool {
    message.contains(ONLY_FOR_TASKS)
}

/// Returns the further arguments, if this line of netctl's standard error suggests a `cluster join -`.
pub fn suggested_join_arguments(line: &str) -> Option<&str> {
    line.split_once(" cluster join - ").map(|(_, arguments)| arguments)
}
