//! Reads problems in the form in which releases up to 0.5 send and store them: as one line, with the hint inside.
//!
//! Besides older peers, the fields that are frozen have that form, such as a runner's report and `Service::problem`
//! in the replicated state. No other module takes such a line apart.

use crate::{
    Name, NodeId, hint,
    problem::{Cause, Problem, Subject},
};

use super::{BackendReason, v0_4};

/// The whole `why` of a backend with [`BackendReason::EndedUnreported`].
pub const ENDED_UNREPORTED: &str = "ended while its netd is down";

/// Derives the reason of a backend for which release 0.5 has sent [`BackendReason::Other`].
pub(crate) fn other_backend_reason(why: &str) -> BackendReason {
    if why == ENDED_UNREPORTED {
        BackendReason::EndedUnreported
    } else {
        BackendReason::Other
    }
}

/// Reads `MESSAGE; try: COMMAND` or `MESSAGE; hint: ADVICE`. A line says nothing of a subject or a cause.
pub fn decode_line(line: &str) -> Problem {
    let (message, hint) = hint::split(line);
    Problem::new(message, hint)
}

/// Returns the `details` that a peer has sent beside its `lines`. An older peer sends only the lines.
pub fn details_or_lines(details: &[Problem], lines: &[String]) -> Vec<Problem> {
    if details.is_empty() {
        lines.iter().map(|line| decode_line(line)).collect()
    } else {
        details.to_vec()
    }
}

/// Reads a line about slots of `service` that wait, whose first clause is the cause. All further clauses are remedies,
/// whether or not they are marked as hints.
pub fn decode_wait(service: &Name, line: &str) -> Problem {
    let message = v0_4::first_clause(line);
    let rest = line[message.len()..].trim_start_matches([';', ' ']);
    let remedy = rest.trim_start_matches("try: ").trim_start_matches("hint: ");

    let problem = Problem::new(message, remedy).about_service(service);
    // A wait for data begins with the id of the task, which names the service already.
    if message.starts_with(&format!("{service}.")) {
        problem
    } else {
        problem.context(service)
    }
}

/// Whether the first clause of a line about slots says that they wait for the node with this host name.
pub fn is_wait_for(line: &str, hostname: &str) -> bool {
    v0_4::first_clause(line).contains(&format!(" {} for {hostname}, ", v0_4::WAITS))
}

/// Reads a line about a service, and names the service in the message.
pub fn decode_service_line(service: &Name, line: &str) -> Problem {
    decode_line(line)
        .context(service)
        .about_service(service)
        .caused_by(Cause::Tasks)
}

/// Reads a line about the HTTPS proxy or about a route.
pub fn decode_https_line(line: &str) -> Problem {
    let subject = match v0_4::public_name_of(line) {
        Some(name) => Subject::Route { name: name.to_owned() },
        None => Subject::Cluster,
    };
    decode_line(line).about(subject).caused_by(Cause::Https)
}

/// Reads one of `Status::problems`. Unless it concerns a route or a way out of one of the `services`, it is a problem
/// of the node that has answered.
pub(crate) fn decode_status_line<'a>(
    line: &str,
    answering_node: Option<NodeId>,
    mut services: impl Iterator<Item = &'a Name>,
) -> Problem {
    if v0_4::public_name_of(line).is_some() {
        return decode_https_line(line);
    }

    match services.find(|name| line.starts_with(&crate::egress::closed_way_prefix(name))) {
        Some(name) => decode_line(line).about_service(name).caused_by(Cause::Egress),
        None => Problem {
            node: answering_node,
            ..decode_line(line)
        },
    }
}

/// Lets a released field of the type `Option<String>` hold an `Option<Problem>`: `#[serde(with = "optional_line")]`.
///
/// Only the message and the remedies reach the reader.
pub mod optional_line {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::problem::Problem;

    pub fn serialize<S: Serializer>(problem: &Option<Problem>, serializer: S) -> Result<S::Ok, S::Error> {
        problem.as_ref().map(Problem::to_string).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Problem>, D::Error> {
        Ok(Option::<String>::deserialize(deserializer)?.map(|line| super::decode_line(&line)))
    }
}
