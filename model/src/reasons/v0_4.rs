//! The sentences that release 0.4 uses in place of reasons.
//!
//! Nodes, runners and clients of 0.4 search messages for these words, and send no reason beside them. The words
//! are therefore a wire format, and must not change while 0.4 can be a peer. Code that writes such a message
//! takes the words from here, and no other module searches for them.
//!
//! This module also owns the encodings of texts that have no room for a reason beside them, such as gossip rows.
//!
//! Programs of this release read those texts too, and tests pin them:
//!
//! - The obstacle in a floating address's row. Release 0.4 refuses a row with trailing bytes or an unknown variant, and
//!   with it the whole batch. A row is signed, so no relay can shorten it for an older peer.
//! - `--flag VALUE` and `NEW instead of OLD` in the hint of an `ApiError`, since that type is frozen.
//! - Output that passes through another program, such as a task's exit status in a journal, or netd-runc's refusal in
//!   an error of dockerd.

use std::{collections::BTreeSet, fmt::Display};

use crate::{pushed_image};

use super::{AddressPenalty, HintLine, TaskReason};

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
/// Part of netd-runc's refusal of a container that is no task.
pub const ONLY_FOR_TASKS: &str = "only for netd's tasks";
/// Part of the output of `netd-run setup-docker` if the engine is down. The command succeeds nevertheless.
pub const DOCKER_DOES_NOT_ANSWER: &str = "does not answer";
/// Begins the message of a task that may not use its data yet.
pub const WAITS: &str = "waits";
/// Begins the message of a task whose image is being pulled.
pub const PULLING: &str = "pulling";
/// The obstacle of a node that is at another site than a floating address.
pub const ON_ANOTHER_LINK: &str = "it is on another link with the same subnet: the holder does not answer there";

const INSTEAD_OF: &str = " instead of ";
const CHECK_OUTPUT_SEPARATOR: &str = ": ";
const PENALTIES_PREFIX: &str = "it would serve only in part: ";
const PENALTIES_SEPARATOR: &str = "; ";
const NO_READY_TASK: &str = "no ready task of ";
const APPLIES_NO_CHANGES: &str = "it applies no changes";
const BROKEN_TUNNEL: &str = "a broken tunnel";
const MOST_TUNNELS_BROKEN: &str = "most tunnels broken";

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

/// Returns the first clause of `Service::problem`, without further problems and hints.
///
/// The replicated state machine calls this, so all managers must get the same result.
pub fn first_clause(problem: &str) -> &str {
    problem.split_once(';').map_or(problem, |(first, _)| first)
}

/// Whether the problems of a service name this volume.
pub fn mentions_volume(problems: &str, volume: &str) -> bool {
    problems.contains(volume)
}

/// Encodes a [`HintLine::Substitution`].
pub fn encode_substitution(new: &dyn Display, old: &dyn Display) -> String {
    format!("{new}{INSTEAD_OF}{old}")
}

/// Classifies a line of a hint. Advice can look like a flag or a substitution, so the caller must check that the
/// result fits the user's command.
pub fn decode_hint_line(line: &str) -> HintLine<'_> {
    if let Some((new, old)) = line.split_once(INSTEAD_OF) {
        return HintLine::Substitution { new, old };
    }
    if !line.starts_with("--") {
        return HintLine::Text;
    }

    match line.split_once(' ') {
        None => HintLine::Flag {
            name: line,
            value: None,
        },
        Some((_, rest)) if rest.trim().contains(' ') => HintLine::Text,
        Some((name, value)) => HintLine::Flag {
            name,
            value: Some(value),
        },
    }
}

/// Returns the further arguments, if this line of netctl's standard error suggests a `cluster join -`.
pub fn suggested_join_arguments(line: &str) -> Option<&str> {
    line.split_once(" cluster join - ").map(|(_, arguments)| arguments)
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

/// Whether an error of dockerd quotes netd-runc's refusal of a container that is no task.
pub fn is_not_a_task(message: &str) -> bool {
    message.contains(ONLY_FOR_TASKS)
}

/// Whether `AddressRow::obstacle` says that the node is at another site.
pub fn is_on_another_link(obstacle: Option<&str>) -> bool {
    obstacle == Some(ON_ANOTHER_LINK)
}

/// Encodes penalties as `AddressRow::obstacle`. Returns `None` if there are none.
pub fn encode_penalties(penalties: &BTreeSet<AddressPenalty>) -> Option<String> {
    if penalties.is_empty() {
        return None;
    }

    let mut phrases = Vec::from_iter(penalties.iter().map(encode_penalty));
    phrases.sort();
    Some(format!("{PENALTIES_PREFIX}{}", phrases.join(PENALTIES_SEPARATOR)))
}

/// Decodes the penalties in `AddressRow::obstacle`. Any other obstacle has none.
pub fn decode_penalties(obstacle: Option<&str>) -> BTreeSet<AddressPenalty> {
    let mut penalties = BTreeSet::new();
    if let Some(list) = obstacle.and_then(|text| text.strip_prefix(PENALTIES_PREFIX)) {
        penalties.extend(list.split(PENALTIES_SEPARATOR).map(decode_penalty));
    }
    penalties
}

fn encode_penalty(penalty: &AddressPenalty) -> String {
    match penalty {
        AddressPenalty::NoReadyTask(service) => format!("{NO_READY_TASK}{service}"),
        AddressPenalty::AppliesNoChanges => APPLIES_NO_CHANGES.to_owned(),
        AddressPenalty::BrokenTunnel => BROKEN_TUNNEL.to_owned(),
        AddressPenalty::MostTunnelsBroken => MOST_TUNNELS_BROKEN.to_owned(),
        AddressPenalty::Other(phrase) => phrase.clone(),
    }
}

fn decode_penalty(phrase: &str) -> AddressPenalty {
    if let Some(service) = phrase.strip_prefix(NO_READY_TASK) {
        return AddressPenalty::NoReadyTask(service.to_owned());
    }
    match phrase {
        APPLIES_NO_CHANGES => AddressPenalty::AppliesNoChanges,
        BROKEN_TUNNEL => AddressPenalty::BrokenTunnel,
        MOST_TUNNELS_BROKEN => AddressPenalty::MostTunnelsBroken,
        _ => AddressPenalty::Other(phrase.to_owned()),
    }
}
