//! Reads problems that are stored or sent as one line, with the hint inside.
//!
//! A runner's report has that form, and so has `Service::problem` in the replicated state. No other module takes such a
//! line apart.

use crate::{
    Name, hint,
    problem::{Cause, Problem},
};

use super::task_messages::WAITS;

/// Reads `MESSAGE; try: COMMAND` or `MESSAGE; hint: ADVICE`. A line says nothing of a subject or a cause.
pub fn decode_line(line: &str) -> Problem {
    let (message, hint) = hint::split(line);
    Problem::new(message, hint)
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

/// Reads a line about slots of `service` that wait, whose first clause is the cause. All further clauses are remedies,
/// whether or not they are marked as hints.
pub fn decode_wait(service: &Name, line: &str) -> Problem {
    let message = first_clause(line);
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
    first_clause(line).contains(&format!(" {WAITS} for {hostname}, "))
}

/// Reads a line about a service, and names the service in the message.
pub fn decode_service_line(service: &Name, line: &str) -> Problem {
    decode_line(line)
        .context(service)
        .about_service(service)
        .caused_by(Cause::Tasks)
}

/// Lets a field of the type `Option<String>` hold an `Option<Problem>`: `#[serde(with = "optional_line")]`.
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
