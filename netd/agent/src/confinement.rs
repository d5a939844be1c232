//! Tells the users of a confined worker what the other nodes will not accept from it. Those nodes enforce the rules.

use cluster::rows::names::NameCheck;
use model::{
    ApiError, EndpointRow, EndpointState, Intent, Mac, Name, NodeId,
    api::worker_access::confined,
    hint,
    row::{Aliases, EndpointExtras},
};

use crate::{Agent, endpoints::Endpoint};

fn refusal(intent: &Intent, me: NodeId, action: &str) -> ApiError {
    confined(intent.nodes.get(&me).map_or("NODE", |node| &node.hostname), action)
}

pub(crate) fn backend_refusal(intent: &Intent, me: NodeId, service: &Name) -> ApiError {
    refusal(intent, me, &format!("add a backend to the service {service}"))
}

/// Refuses the first of `aliases` that would not count for this endpoint.
pub(crate) fn check_aliases(
    intent: &Intent,
    names: &NameCheck,
    me: NodeId,
    e: &Endpoint,
    aliases: &Aliases,
) -> Result<(), ApiError> {
    let row = EndpointRow {
        vni: e.vni,
        v4: None,
        v6: None,
        mac: Mac([0; 6]),
        service: e.service.clone(),
        slot: e.slot,
        state: EndpointState::Ready,
        listening: Vec::new(),
        ipv4_only: false,
        awaits_ack: false,
        probe_key: None,
        extras: EndpointExtras {
            aliases: aliases.clone(),
            ..EndpointExtras::default()
        },
    };
    match names.refused(intent, me, &row).first() {
        Some((name, why)) => Err(refusal(intent, me, &format!("announce the name {name} ({why})"))),
        None => Ok(()),
    }
}

impl Agent {
    /// What this node announces in vain.
    pub fn confinement_problems(&self) -> Vec<String> {
        let intent = self.intent();
        let Some(node) = intent.nodes.get(&self.me).filter(|_| intent.is_confined(self.me)) else {
            return Vec::new();
        };
        let mut problems = Vec::new();
        if node.hostname != self.hostname {
            let refusal = refusal(&intent, self.me, &format!("change its name to {}", self.hostname));
            problems.push(hint::inline(&refusal.message, &refusal.hint));
        }
        let names = NameCheck::default();
        for (id, e) in self.endpoints().all() {
            let checked = match (&e.service, e.slot) {
                _ if e.draining => continue,
                (Some(service), None) => Err(backend_refusal(&intent, self.me, service)),
                _ if e.extras.aliases.names().is_empty() => continue,
                _ => check_aliases(&intent, &names, self.me, e, &e.extras.aliases),
            };
            if let Err(refusal) = checked {
                problems.push(hint::inline(
                    &format!("endpoint {id}: {}", refusal.message),
                    &refusal.hint,
                ));
            }
        }
        problems
    }
}
