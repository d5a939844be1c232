//! Checks that `netctl trace` and `netctl policy check` agree with the model.

use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use rand::seq::SliceRandom;
use serde_json::json;

use super::Checker;
use super::mismatch::{Mismatch, Subject, Symptom};
use crate::plan::probes::Case;
use crate::rig::api::{self, PolicyAnswer, Trace};
use crate::rig::{MANAGER, Rig};
use crate::spec::machines::{INTERNET, METADATA, OUTSIDE_PORTS};
use crate::spec::{
    Connection, DENIED_AT_PUBLISHED_PORT, Family, GATEWAY_IS_CLOSED, Model, Node, Outcome, Place, Prediction, Probe,
    Protocol, ServiceId, Source,
};

/// A node takes part in 8 traces at a time.
const CONCURRENT_TRACES: usize = 6;

impl Checker {
    /// Traces up to `count` of the cases.
    pub(super) fn check_traces(&mut self, cases: &[Case], count: usize) -> Result<Vec<Mismatch>> {
        let traceable = cases.iter().filter(|case| trace_request(case).is_some());
        let cases = self.select(traceable.cloned().collect(), count);
        self.totals.traces += cases.len();

        let rig = &self.rig;
        let host = rig.host(MANAGER);
        let mut mismatches = Vec::new();
        for batch in cases.chunks(CONCURRENT_TRACES) {
            let traces: Vec<Result<Trace>> = std::thread::scope(|scope| {
                let requests = batch.iter().filter_map(trace_request);
                let running = requests.map(|request| scope.spawn(move || api::post(host, "/v1/trace", &request)));
                let running = Vec::from_iter(running);
                running
                    .into_iter()
                    .map(|trace| trace.join().expect("a request does not panic"))
                    .collect()
            });
            mismatches.extend(
                batch
                    .iter()
                    .zip(traces)
                    .filter_map(|(case, trace)| judge_trace(rig, case, trace)),
            );
        }
        Ok(mismatches)
    }

    /// Asks up to `count` questions about a service's calls to another one, to the outside, or to a published port.
    pub(super) fn check_policy_answers(&mut self, count: usize) -> Result<Vec<Mismatch>> {
        let mut questions = questions(&self.rig.model);
        questions.shuffle(&mut self.random);
        questions.truncate(count);
        self.totals.policy_checks += questions.len();

        let mut mismatches = Vec::new();
        for question in questions {
            let model = &self.rig.model;
            let (from, to) = (question.client.to_string(), question.destination());
            let body = json!({ "from": from, "to": to });
            let answer: PolicyAnswer = api::post(self.rig.host(MANAGER), "/v1/policy/check", &body)?;

            if let Some(expected) = question.find_fault(model, &answer) {
                mismatches.push(Mismatch {
                    symptom: Symptom::PolicyCheckDisagrees,
                    rule: "policy check says whether a connection would pass",
                    subject: question.subject(),
                    details: [
                        format!("netctl policy check {from} {to}"),
                        expected.to_owned(),
                        answer.why,
                    ],
                });
            }
        }
        Ok(mismatches)
    }
}

/// Returns `None` if a trace cannot repeat the probe, or if the model leaves its outcome open.
fn trace_request(case: &Case) -> Option<serde_json::Value> {
    let Probe::Connection(
        connection @ Connection {
            source: Source::Any, ..
        },
    ) = case.probe
    else {
        return None;
    };
    // netd refuses to trace a metadata service.
    if METADATA.contains(connection.to.ip()) {
        return None;
    }

    let from = match connection.client {
        Place::Task(task) => task.to_string(),
        Place::Host(node) => node.to_string(),
        _ => return None,
    };
    let timeout_ms = match case.prediction.outcome {
        Outcome::Answered(_) => 5000,
        Outcome::Blocked => 200,
        _ => return None,
    };
    Some(json!({
        "from": from,
        "to": connection.to.ip(),
        "port": connection.to.port(),
        "proto": connection.protocol.to_string(),
        "timeout_ms": timeout_ms,
    }))
}

fn judge_trace(rig: &Rig, case: &Case, trace: Result<Trace>) -> Option<Mismatch> {
    let observed = match trace {
        Ok(trace) if agrees(&case.prediction.outcome, &trace) => return None,
        Ok(trace) => {
            let hops = trace.hops.iter().map(|hop| {
                let reason = hop.reason.as_deref().unwrap_or("ok");
                format!("\n      {} {} {reason}: {}", hop.kind, hop.node, hop.detail)
            });
            format!("{}{}", trace.outcome, String::from_iter(hops))
        }
        Err(error) => format!("{error:#}"),
    };
    Some(Mismatch::of_case(&rig.model, case, Symptom::TraceDisagrees, &observed))
}

fn agrees(expected: &Outcome, trace: &Trace) -> bool {
    if !expected.is_answered() {
        return trace.outcome == "failed";
    }

    // The endpoint of a task's further network has the network's name appended.
    let is_expected = |endpoint: &String| {
        expected.arrivals().iter().any(|arrival| match arrival.server {
            Place::Task(task) => format!("{endpoint}.").starts_with(&format!("{task}.")),
            _ => true,
        })
    };
    let backend = trace.hops.iter().filter(|hop| hop.kind == "backend");
    trace.outcome == "answered" && backend.filter_map(|hop| hop.endpoint.as_ref()).all(is_expected)
}

/// The arguments of `netctl policy check`.
struct Question {
    client: ServiceId,
    server: Server,
    protocol: Protocol,
    port: u16,
}

#[derive(Clone, Copy)]
enum Server {
    Service(ServiceId),
    Outside(IpAddr),
    /// The address of a node. The question's port is a published one.
    Node(IpAddr),
}

fn questions(model: &Model) -> Vec<Question> {
    let services = model.cluster.services.keys().copied();
    let mut questions = Vec::new();
    for client in services.clone() {
        // With one task, a service has no connection to itself that policy would judge.
        let has_siblings = model.cluster.services[&client].replicas > 1;
        let others = services.clone().filter(|server| *server != client || has_siblings);
        for server in others.map(Server::Service).chain(INTERNET.iter().map(Server::Outside)) {
            for protocol in Protocol::BOTH {
                questions.extend(OUTSIDE_PORTS.map(|port| Question {
                    client,
                    server,
                    protocol,
                    port,
                }));
            }
        }
        questions.extend(questions_about_published_ports(model, client));
    }
    questions
}

/// Only the calls that all tasks of `client` may make, or that the server's policy denies. `policy check` does not
/// claim to know the other guards of a port.
fn questions_about_published_ports(model: &Model, client: ServiceId) -> Vec<Question> {
    let mut questions = Vec::new();
    // It answers for a task on any node, so these addresses are ones that every node counts among `nodes`.
    let addresses = [Node(2).first_addresses().v4, MANAGER.first_addresses().v6];
    let others = model.cluster.services.iter().filter(|(id, _)| **id != client);
    for ports in others.flat_map(|(_, service)| &service.ports) {
        for address in addresses.iter().flatten().copied() {
            let question = Question {
                client,
                server: Server::Node(address),
                protocol: ports.protocol,
                port: *ports.published.end(),
            };
            let is_decided = question
                .predictions(model, SocketAddr::new(address, question.port))
                .all(|prediction| prediction.outcome.is_answered() || prediction.rule == DENIED_AT_PUBLISHED_PORT);
            questions.extend(is_decided.then_some(question));
        }
    }
    questions
}

impl Question {
    fn destination(&self) -> String {
        match self.server {
            Server::Service(service) => format!("{service}:{}/{}", self.port, self.protocol),
            Server::Outside(address) | Server::Node(address) => {
                format!("{}/{}", SocketAddr::new(address, self.port), self.protocol)
            }
        }
    }

    fn subject(&self) -> Subject {
        let (server, family) = match self.server {
            Server::Service(service) => (Some(service), None),
            Server::Outside(address) | Server::Node(address) => (None, Some(Family::of(address))),
        };
        Subject {
            client: Some(self.client),
            server,
            port: Some((self.protocol, self.port)),
            family,
        }
    }

    /// If `answer` is wrong, returns what it should have said.
    fn find_fault(&self, model: &Model, answer: &PolicyAnswer) -> Option<&'static str> {
        let passes = self.passes(model);
        (answer.passes != passes).then_some(if passes { "it passes" } else { "it is denied" })
    }

    /// Predicts the connection from each task of the client to `to`, except that of a task to its own address.
    fn predictions(&self, model: &Model, to: SocketAddr) -> impl Iterator<Item = Prediction> {
        let tasks = model.placement.tasks_of(self.client).map(|(task, _)| task);
        let others = tasks.filter(move |task| model.placement.task_at(to.ip()) != Some(*task));
        others.map(move |task| {
            model.predict(&Probe::Connection(Connection {
                client: Place::Task(task),
                source: Source::Any,
                to,
                protocol: self.protocol,
            }))
        })
    }

    /// Whether the model answers a connection from a task of the client to `to`.
    fn is_answered(&self, model: &Model, to: SocketAddr) -> bool {
        // `policy check` ends at a gateway, since it cannot know what the gateway's program does.
        self.predictions(model, to)
            .any(|prediction| prediction.outcome.is_answered() || prediction.rule == GATEWAY_IS_CLOSED)
    }

    /// Two services may share several networks. `policy check` calls a connection denied if one of them denies it.
    fn passes(&self, model: &Model) -> bool {
        let is_answered = |address| self.is_answered(model, SocketAddr::new(address, self.port));
        let service = match self.server {
            Server::Outside(address) | Server::Node(address) => return is_answered(address),
            Server::Service(service) => service,
        };

        let networks_of = |service| &model.cluster.services[&service].networks;
        let shared = networks_of(service)
            .iter()
            .filter(|network| networks_of(self.client).contains(network));
        let verdicts = Vec::from_iter(shared.map(|network| {
            let tasks = model.placement.tasks_of(service);
            tasks
                .filter_map(|(_, task)| task.address(network, Family::V4))
                .any(is_answered)
        }));
        !verdicts.is_empty() && !verdicts.contains(&false)
    }
}
