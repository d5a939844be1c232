//! Reads problems in the form in which releases up to 0.5 send and store them: as one line, with the hint inside.
//!
//! Besides older peers, the fields that are frozen have that form, such as a runner's report and `Service::problem`
//! in the replicated state. No other module takes such a line apart.

use released_model::{Name, ServiceSpec, api::NodeHealth, hint};

use super::v0_4;
use crate::{
    api::{ServiceView, Status},
    https::routes_of,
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

/// Reads a line about the HTTPS proxy or one of the routes of these services.
pub fn decode_https_line<'a>(line: &str, services: impl Iterator<Item = (&'a Name, &'a ServiceSpec)>) -> Problem {
    let problem = decode_line(line).caused_by(Cause::Https);
    for (service, spec) in services {
        let mut routes = routes_of(spec).into_keys().map(|key| key.to_string());
        if let Some(route) = routes.find(|route| line.starts_with(&format!("{}: ", v0_4::public_name_context(route)))) {
            let service = service.clone();
            return problem.about(Subject::Route { service, route });
        }
    }
    problem.about(Subject::Cluster)
}

/// Collects the problems from a status without `problem_details`.
pub(crate) fn problems_of_status(status: &Status) -> Vec<Problem> {
    let mut problems = Vec::from_iter(status.problems.iter().map(|line| decode_status_line(line, status)));
    for node in &status.nodes {
        if node.health == NodeHealth::Down {
            let name = &node.hostname;
            let down = Problem::new(format!("{name} is down"), format!("netctl node inspect {name}"));
            problems.push(
                down.caused_by(Cause::NodeUnavailable { node: node.id })
                    .on_node(node.id),
            );
        }
        if !node.me {
            problems.extend(node.problems.iter().map(|line| decode_line(line).on_node(node.id)));
        }
    }
    for view in &status.services {
        problems.extend(view.why().map(|line| decode_service_line(view, &line)));
    }
    problems
}

/// Reads one of `Status::problems`. Unless it concerns a route or a way out, it is of the node that has answered.
fn decode_status_line(line: &str, status: &Status) -> Problem {
    if v0_4::is_about_public_name(line) {
        return decode_https_line(
            line,
            status.services.iter().map(|view| (&view.name, &view.service.spec)),
        );
    }

    let mut users = status.services.iter().filter(|view| !view.ways_out.is_empty());
    match users.find(|view| line.starts_with(&crate::egress::closed_way_prefix(&view.name))) {
        Some(view) => decode_line(line).about_service(&view.name).caused_by(Cause::Egress),
        None => Problem {
            node: status.me,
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
