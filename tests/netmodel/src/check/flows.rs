//! Holds connections open during a walk. A change must not break those that it does not concern, and a narrower allow
//! list must cut those that it excludes.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::Checker;
use super::judge::judge;
use super::mismatch::{Mismatch, Symptom};
use crate::plan::probes::{Case, client_service};
use crate::protocol::Ending;
use crate::rig::Observation;
use crate::spec::{
    Connection, Egress, Family, Model, NOT_LISTED, Node, Place, Probe, Protocol, PublishedPorts, ServiceId, Source,
};

/// The number of flows that are open at a time.
const OPEN_FLOWS: usize = 40;
/// The oldest flows are closed after each operation, so that new services get their share.
const REPLACED_FLOWS: usize = 6;
/// netd moves a UDP flow within a second. The rest is for a busy machine.
const MOVE_LIMIT: Duration = Duration::from_secs(5);

/// An answered connection whose socket is still open.
pub(super) struct Flow {
    case: Case,
    opened: Observation,
}

impl Checker {
    /// Replaces the oldest flows, and those that have ended, by some of `candidates`.
    pub(super) fn renew_flows(&mut self, flows: &mut Vec<Flow>, candidates: &[Case]) -> Result<()> {
        let surplus = (flows.len() + REPLACED_FLOWS).saturating_sub(OPEN_FLOWS);
        for flow in flows.drain(..surplus) {
            self.rig.round().close_flow(&flow.opened)?;
        }

        let is_suitable = |case: &&Case| {
            matches!(
                case.probe,
                Probe::Connection(Connection {
                    source: Source::Any,
                    ..
                })
            ) && case.prediction.outcome.is_answered()
        };
        let suitable = candidates.iter().filter(is_suitable).cloned().collect();
        let cases = self.select(suitable, OPEN_FLOWS - flows.len());
        let observations = self.rig.round().open_flows(&cases)?;

        let opened = cases
            .into_iter()
            .zip(observations)
            .map(|(case, opened)| Flow { case, opened });
        flows.extend(opened.filter(|flow| flow.opened.ending == Some(Ending::Answered)));
        Ok(())
    }

    pub(super) fn close_flows(&mut self, flows: &mut Vec<Flow>) -> Result<()> {
        flows
            .drain(..)
            .try_for_each(|flow| self.rig.round().close_flow(&flow.opened))
    }

    /// Closes the flows that the change from `before` to the present model concerns, and checks all others.
    pub(super) fn check_flows(&mut self, flows: &mut Vec<Flow>, before: &Model) -> Result<Vec<Mismatch>> {
        let after = self.rig.model.clone();
        let mut round = self.rig.round();

        let mut unrelated = Vec::new();
        let mut leaks = Vec::new();
        for flow in flows.drain(..) {
            let servers = flow.opened.heard.iter().map(|heard| heard.agent);
            let has_both_ends = flow
                .opened
                .client
                .into_iter()
                .chain(servers)
                .all(|agent| round.is_living(agent));
            if has_both_ends && !concerns(before, &after, &flow.case.probe) {
                unrelated.push(flow);
                continue;
            }

            let case = Case::new(&after, flow.case.probe);
            if has_both_ends && case.prediction.rule == NOT_LISTED {
                let observed = round.repeat(&[(&case, &flow.opened)])?.remove(0);
                let symptom = judge(&case.prediction.outcome, &observed);
                leaks.extend(symptom.map(|symptom| Mismatch::of_case(&after, &case, symptom, &observed)));
            }
            round.close_flow(&flow.opened)?;
        }
        let (moving, staying) = unrelated.into_iter().partition(|flow| must_move(before, &after, flow));
        *flows = staying;

        let observations = round.repeat(&Vec::from_iter(flows.iter().map(|flow| (&flow.case, &flow.opened))))?;
        let broken = flows.iter().zip(observations).filter(|(flow, observed)| {
            let server_of = |observation: &Observation| observation.heard.first().map(|heard| heard.agent);
            judge(&flow.case.prediction.outcome, observed).is_some() || server_of(observed) != server_of(&flow.opened)
        });
        let mismatches =
            broken.map(|(flow, observed)| Mismatch::of_case(&after, &flow.case, Symptom::BrokenFlow, &observed));
        let mut mismatches = Vec::from_iter(mismatches.chain(leaks));
        mismatches.extend(self.wait_until_moved(moving)?);

        self.totals.surviving_flows += flows.len();
        Ok(mismatches)
    }

    /// Repeats each flow until some task answers it again, and closes it.
    fn wait_until_moved(&mut self, flows: Vec<Flow>) -> Result<Vec<Mismatch>> {
        let start = Instant::now();
        let mut mismatches = Vec::new();
        for flow in flows {
            // The change may have given the service further tasks.
            let case = Case::new(&self.rig.model, flow.case.probe);
            loop {
                let is_overdue = start.elapsed() > MOVE_LIMIT;
                let observed = self.rig.round().repeat(&[(&case, &flow.opened)])?.remove(0);
                if judge(&case.prediction.outcome, &observed).is_none() {
                    break;
                }
                // After an error, the agent has closed the socket.
                if is_overdue || matches!(observed.ending, Some(Ending::Failed(_))) {
                    mismatches.push(Mismatch::of_case(
                        &self.rig.model,
                        &case,
                        Symptom::BrokenFlow,
                        &observed,
                    ));
                    break;
                }
            }
            self.rig.round().close_flow(&flow.opened)?;
        }
        Ok(mismatches)
    }
}

/// Whether a UDP flow through a published port must follow its server's default route to another network. It is
/// balanced anew then, and loses its replies until that has happened.
fn must_move(before: &Model, after: &Model, flow: &Flow) -> bool {
    let (Probe::Connection(connection), Some(heard)) = (flow.case.probe, flow.opened.heard.first()) else {
        return false;
    };
    let Place::Task(server) = heard.server else {
        return false;
    };

    let address = connection.to.ip();
    let is_at_node = address.is_loopback() || after.placement.node_at(address).is_some();
    // The server reaches a task on one of its networks without the default route.
    let networks = &after.cluster.services[&server.service].networks;
    let is_neighbour = after
        .network_at(heard.source)
        .is_some_and(|network| networks.contains(&network));

    let family = Family::of(heard.source);
    let has_moved = before.default_network(server.service, family) != after.default_network(server.service, family);
    connection.protocol == Protocol::Udp && is_at_node && !is_neighbour && has_moved
}

/// Whether a change may end a flow whose client and server still run.
///
/// Rules and modes of policy concern only the flows that they forbid. Names and encryption concern none.
fn concerns(before: &Model, after: &Model, probe: &Probe) -> bool {
    let (old, new) = (before.predict(probe).outcome, after.predict(probe).outcome);
    // A service may gain a task, but the flow's own one must stay a possible server, with the same source.
    let stays_possible = new.is_answered() && old.arrivals().iter().all(|arrival| new.arrivals().contains(arrival));

    let client_has_changed = client_service(probe).is_some_and(|id| way_out_has_changed(before, after, id));
    !stays_possible || client_has_changed || entrance(before, probe) != entrance(after, probe)
}

/// What a connection passes on its way in.
#[derive(PartialEq)]
struct Entrance {
    /// The node that has its destination address.
    node: Option<Node>,
    /// Its port if that is published, and whether the port masquerades.
    published: Option<(PublishedPorts, bool)>,
}

fn entrance(model: &Model, probe: &Probe) -> Option<Entrance> {
    let Probe::Connection(connection) = probe else {
        return None;
    };
    let published = model.cluster.services.values().find_map(|service| {
        let ports = service.publication_of(connection.protocol, connection.to.port())?;
        Some((ports.clone(), service.masquerade))
    });
    Some(Entrance {
        node: model.placement.node_at(connection.to.ip()),
        published,
    })
}

fn way_out_has_changed(before: &Model, after: &Model, client: ServiceId) -> bool {
    let egress = |model: &Model| model.cluster.services.get(&client).map(|service| service.egress);
    if egress(before) != egress(after) {
        return true;
    }

    match egress(after) {
        Some(Egress::Addresses(addresses)) => addresses
            .iter()
            .any(|address| before.placement.node_at(address) != after.placement.node_at(address)),
        // A gateway keeps its clients' connections in its task, which any change of its own may replace.
        Some(Egress::Gateway(gateway)) => {
            before.cluster.services.get(&gateway) != after.cluster.services.get(&gateway)
                || !before.placement.tasks_of(gateway).eq(after.placement.tasks_of(gateway))
                || way_out_has_changed(before, after, gateway)
        }
        Some(Egress::Node) | None => false,
    }
}
