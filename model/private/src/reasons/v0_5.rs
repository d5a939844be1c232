//! Reads problems in the form in which releases up to 0.5 send and store them: as one line, with the hint inside.
//!
//! Besides older peers, the fields that are frozen have that form, such as a runner's report and `Service::problem`
//! in the replicated state. No other module takes such a line apart.

use released_model::hint;

use super::v0_4;
use crate::{
    api::{ServiceView, Status},
    problem::{Cause, Problem, Subject},
};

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

/// Reads a line about a slot or an update that waits, whose first clause is the cause. All further clauses are
/// remedies, whether or not they are marked as hints.
pub fn decode_wait(line: &str) -> Problem {
    let message = v0_4::first_clause(line);
    let rest = line[message.len()..].trim_start_matches([';', ' ']);
    let remedy = rest.trim_start_matches("try: ").trim_start_matches("hint: ");
    Problem::new(message, remedy)
}

/// Reads a line about a service, and names the service in the message.
pub fn decode_service_line(view: &ServiceView, line: &str) -> Problem {
    decode_line(line)
        .context(&view.name)
        .about_service(&view.name)
        .caused_by(Cause::Tasks)
}

/// Collects the problems from a status without `problem_details`.
pub(crate) fn problems_of_status(status: &Status) -> Vec<Problem> {
    let mut problems = Vec::new();
    for line in &status.problems {
        let problem = decode_line(line);
        problems.push(match status.me {
            Some(me) if !is_about_cluster(line, status) => problem.on_node(me),
            _ => problem.about(Subject::Cluster),
        });
    }

    for node in status.nodes.iter().filter(|node| !node.me) {
        problems.extend(node.problems.iter().map(|line| decode_line(line).on_node(node.id)));
    }
    for view in &status.services {
        problems.extend(view.why().map(|line| decode_service_line(view, &line)));
    }
    problems
}

/// Whether one of `Status::problems` concerns a public name or a way out, and not the node that has answered.
fn is_about_cluster(line: &str, status: &Status) -> bool {
    let mut users = status.services.iter().filter(|service| !service.ways_out.is_empty());
    v0_4::is_about_public_name(line)
        || users.any(|service| line.starts_with(&crate::egress::closed_way_prefix(&service.name)))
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
