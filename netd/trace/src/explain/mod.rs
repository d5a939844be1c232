//! Turns the nodes' reports into hops, and names the cause of a failure. Pure.

mod balancer;
mod client;
mod delivery;
#[cfg(test)]
mod tests;
mod tunnel;

use std::{
    collections::BTreeMap,
    net::IpAddr,
    ops::ControlFlow::{self, Break, Continue},
};

use model::{
    NodeId,
    api::{Hop, HopKind, HopState},
};
use overlay::TunnelKind;

use crate::{
    hop::unknown,
    packet::Probe,
    plan::Plan,
    step::{Report, Response, Sighting},
};

pub(crate) struct Observations {
    pub plan: Plan,
    pub probe: Probe,
    pub response: Response,
    /// An error says why the node could not be asked.
    pub reports: BTreeMap<NodeId, Result<Report, String>>,
    /// Host names of the nodes that have an address. Gathered only after a loss on the wire.
    pub owners: BTreeMap<IpAddr, Vec<String>>,
}

/// The tunnel that a probe took.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Crossing {
    pub from: NodeId,
    pub to: NodeId,
}

pub(crate) fn explain(seen: &Observations) -> (Vec<Hop>, Option<Crossing>) {
    let mut walk = Walk {
        seen,
        plan: &seen.plan,
        hops: Vec::new(),
        crossing: None,
    };
    let _ = walk.all();
    (walk.hops, walk.crossing)
}

/// `Break` ends the walk after its last hop.
type Next<T = ()> = ControlFlow<(), T>;

struct Walk<'a> {
    seen: &'a Observations,
    plan: &'a Plan,
    hops: Vec<Hop>,
    crossing: Option<Crossing>,
}

impl<'a> Walk<'a> {
    fn all(&mut self) -> Next {
        self.source()?;
        if self.plan.entry != self.plan.source.node() {
            self.egress()?;
            self.ingress()?;
        }
        let Some(entry) = self.plan.entry else {
            return self.foreign();
        };
        let backend = match (&self.plan.service, &self.plan.network) {
            (Some(service), _) => self.balance(entry, service)?,
            (None, Some(_)) => self.direct(entry)?,
            (None, None) => return self.host_port(entry),
        };
        if backend.node != entry {
            self.tunnel(entry, backend)?;
        }
        self.deliver(backend)
    }

    fn add(&mut self, hop: Hop) -> Next {
        let failed = hop.state == HopState::Failed;
        self.hops.push(hop);
        if failed { Break(()) } else { Continue(()) }
    }

    /// Adds a failure that rests on missing evidence at `node`. An answer refutes it: a tap may miss packets.
    fn missing(&mut self, node: NodeId, mut hop: Hop) -> Next {
        if self.answered() {
            return self.add(unknown(
                hop.kind,
                &hop.node,
                "not observed, though the probe was answered",
            ));
        }
        if let Response::Error(error) = &self.seen.response {
            hop.evidence.push(format!("the client got: {error}"));
        }
        if let Some(report) = self.report(node) {
            let name = self.name(node);
            hop.evidence.extend(
                report
                    .drops
                    .iter()
                    .map(|(counter, by)| format!("{name} counted {counter} +{by}")),
            );
            hop.evidence.extend(
                report
                    .problems
                    .iter()
                    .take(3)
                    .map(|problem| format!("{name} reports: {problem}")),
            );
        }
        self.add(hop)
    }

    fn gap(&mut self, kind: HopKind, node: NodeId) -> Next {
        self.add(unknown(
            kind,
            self.name(node),
            format!("not observed: {}", self.why_silent(node)),
        ))
    }

    fn answered(&self) -> bool {
        matches!(self.seen.response, Response::Answer(_))
    }

    fn name(&self, node: NodeId) -> &'a str {
        self.plan.nodes.get(&node).map_or("", String::as_str)
    }

    fn report(&self, node: NodeId) -> Option<&'a Report> {
        self.seen.reports.get(&node)?.as_ref().ok()
    }

    fn why_silent(&self, node: NodeId) -> &'a str {
        match self.seen.reports.get(&node) {
            Some(Err(why)) => why,
            _ => "the namespace has no tap",
        }
    }

    fn request(&self, node: NodeId, wanted: impl Fn(&Sighting) -> bool) -> Option<&'a Sighting> {
        self.report(node)?.requests.iter().find(|s| wanted(s))
    }

    fn reply(&self, node: NodeId, wanted: impl Fn(&Sighting) -> bool) -> Option<&'a Sighting> {
        self.report(node)?.replies.iter().find(|s| wanted(s))
    }
}

/// Adds a sighting to a hop.
fn seen_on(sighting: &Sighting, mut hop: Hop) -> Hop {
    hop.evidence.push(format!("packet on {}", sighting.device));
    hop.device.get_or_insert_with(|| sighting.device.clone());
    hop
}

fn on_vxlan_device(sighting: &Sighting) -> bool {
    TunnelKind::of_device(&sighting.device).is_some()
}
