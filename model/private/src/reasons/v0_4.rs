//! The sentences that release 0.4 uses in place of reasons.
//!
//! Nodes, runners and clients of 0.4 search messages for these words, and send no reason beside them. The words
//! are therefore a wire format, and must not change while 0.4 can be a peer. Code that writes such a message
//! takes the words from here, and no other module searches for them.

use std::collections::BTreeSet;

use released_model::api::{Hop, TaskStatus};

use super::{AddressPenalty, ErrorReason, TaskReason};
use crate::pushed_image;

/// Part of the refusal of a host port, which a runner repeats in its task's status.
pub const PORT_IN_USE: &str = "of this host is in use by";
/// Part of each failure to install network policy.
pub const CANNOT_ENFORCE: &str = "this node cannot enforce policy";
/// The whole message of a draining task.
pub const DRAINING: &str = "draining";
/// Begins the message of a task that failed its health check. Also the whole `why` of such a backend.
pub const UNHEALTHY: &str = "unhealthy";
/// The whole `why` of a backend that is not ready yet, without a known cause.
pub const STARTING: &str = "starting";
/// Begins the message of a task that exited. The number follows.
pub const EXIT_STATUS: &str = "exit status";
/// Begins the message of a task that may not use its data yet.
pub const WAITS: &str = "waits";
/// Begins the message of a task whose image is being pulled.
pub const PULLING: &str = "pulling";
/// Ends the problem of a task that has no log yet.
pub const NO_LOG_FILE: &str = "has not reported a log file";
/// Begins each problem of a node that the node cannot know itself.
pub const SEEN_BY_LEADER: &str = "the leader sees";
/// Begins the refusal of a malformed join token.
pub const THE_TOKEN: &str = "the token";
/// Part of the refusal of a certificate that is not valid at the local time.
pub const WRONG_CLOCK: &str = "one clock is wrong";
/// Precedes the name of a node to which no stream could be opened.
pub const CANNOT_REACH: &str = "cannot reach";
/// Follows [`CANNOT_REACH`] if that node is a manager.
pub const THE_MANAGER: &str = "the manager";
/// The only evidence of a trace's hop that gives a verdict of policy. `HopKind` is frozen, and has no such kind.
pub const POLICY_EVIDENCE: &str = "rules of policy";
/// The obstacle of a node that is at another site than a floating address.
pub const ON_ANOTHER_LINK: &str = "it is on another link with the same subnet: the holder does not answer there";

/// The TLS alert of a peer, as rustls prints it.
const EXPIRED_ALERT: &str = "CertificateExpired";
const PENALTIES_PREFIX: &str = "it would serve only in part: ";
const PENALTIES_SEPARATOR: &str = "; ";
const NO_READY_TASK: &str = "no ready task of ";
const APPLIES_NO_CHANGES: &str = "it applies no changes";
const BROKEN_TUNNEL: &str = "a broken tunnel";
const MOST_TUNNELS_BROKEN: &str = "most tunnels broken";

/// Writes the message for [`TaskReason::NewCheckFails`].
pub fn describe_failed_new_check(why: &str) -> String {
    TaskStatus::declined(why)
}

/// Writes the message for [`TaskReason::CheckUndecided`].
pub fn describe_undecided_check(failures: u32, retries: u32, why: &str) -> String {
    TaskStatus::undecided(failures, retries, why)
}

/// Whether a task's message stands for `reason`.
pub(crate) fn task_message_means(message: &str, reason: TaskReason) -> bool {
    match reason {
        TaskReason::PortHeld => message.contains(PORT_IN_USE),
        TaskReason::CannotEnforce => message.contains(CANNOT_ENFORCE),
        TaskReason::AwaitsPushedImage => message.contains(pushed_image::PREFIX),
        TaskReason::AwaitsData => starts_with_words(message, WAITS),
        TaskReason::CheckUndecided => TaskStatus::is_undecided(message),
        TaskReason::NewCheckFails => message.starts_with("the new health check fails: "),
        TaskReason::Unhealthy => message.starts_with(UNHEALTHY),
        TaskReason::Draining => message == DRAINING,
        TaskReason::ContainerExited => message.starts_with(EXIT_STATUS),
        TaskReason::Other => false,
    }
}

/// Whether the message of an error, or a gap in a view of policy, stands for `reason`.
pub(crate) fn error_means(message: &str, reason: ErrorReason) -> bool {
    match reason {
        ErrorReason::PortHeld => message.contains(PORT_IN_USE),
        ErrorReason::CannotEnforce => message.contains(CANNOT_ENFORCE),
        ErrorReason::BadToken => starts_with_words(message, THE_TOKEN),
        ErrorReason::ClockSkew => message.contains(WRONG_CLOCK) || message.contains(EXPIRED_ALERT),
        ErrorReason::NodeUnreachable => message.contains(CANNOT_REACH) && !error_means(message, ErrorReason::ClockSkew),
    }
}

fn starts_with_words(message: &str, words: &str) -> bool {
    message.strip_prefix(words).is_some_and(|rest| rest.starts_with(' '))
}

pub(super) fn is_manager_unreachable(message: &str) -> bool {
    message.contains(&format!("{CANNOT_REACH} {THE_MANAGER}"))
}

pub(crate) fn is_missing_log(problem: &str) -> bool {
    problem.ends_with(NO_LOG_FILE)
}

/// Returns the program in the description of a port's holder, such as `nginx (pid 812) on 0.0.0.0:80`.
pub fn program_of_port_holder(owner: &str) -> Option<&str> {
    owner.split_once(" (pid ").map(|(program, _)| program)
}

/// Whether one of `NodeProgress::problems` was found by the leader, and not reported by the node.
pub(crate) fn is_seen_by_leader(problem: &str) -> bool {
    problem.starts_with(SEEN_BY_LEADER)
}

/// Whether a text that quotes the messages of `TaskView`s names a task that exited with status 0.
pub fn mentions_successful_exit(text: &str) -> bool {
    text.contains(&format!("{EXIT_STATUS} 0,"))
}

/// Whether `ServiceView::failing` begins with the id of one of the service's tasks.
pub fn is_about_task_of(failing: &str, service: &str) -> bool {
    failing.starts_with(service)
}

/// Whether `ServiceView::failing` tells of a task that pulls its image.
pub fn mentions_pull(failing: &str) -> bool {
    failing.contains(PULLING)
}

/// Whether `BackendView::why` says that the backend fails its health check.
pub fn is_unhealthy_backend(why: &str) -> bool {
    why == UNHEALTHY
}

/// Whether `BackendView::why` says no more than that the backend is starting.
pub fn is_starting_backend(why: &str) -> bool {
    why == STARTING
}

/// Whether a trace's hop gives a verdict of policy.
pub fn is_policy_hop(hop: &Hop) -> bool {
    hop.evidence == [POLICY_EVIDENCE]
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
