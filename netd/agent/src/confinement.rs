//! Explains to the users of a confined worker what the other nodes will not accept from it.
//!
//! A worker is *confined* if the cluster trusts it only with its own tasks. The other nodes enforce that by
//! ignoring what it may not announce. The checks here only turn that into a visible error.

use cluster::endpoint_names::NameCheck;
use model::{
    ApiError, EndpointRow, EndpointState, Intent, Mac, Name, NodeId,
    api::{CallerRole, worker_access::confined},
    problem::{Cause, Explain, Problem},
    row::{Aliases, EndpointExtras},
};
use netd_util::shell::Word;

use crate::{Agent, endpoints::Endpoint};

fn refusal(intent: &Intent, me: NodeId, action: &str) -> ApiError {
    let hostname = intent.nodes.get(&me).map_or("NODE", |node| &node.hostname);
    confined(&Word(hostname).to_string(), action)
}

/// The error for attaching a backend to `service` by hand.
pub(crate) fn backend_refusal(intent: &Intent, me: NodeId, service: &Name) -> ApiError {
    refusal(intent, me, &format!("add a backend to the service {service}"))
}

/// Fails if other nodes would ignore one of `aliases` for this endpoint.
pub(crate) fn check_aliases(
    intent: &Intent,
    names: &NameCheck,
    me: NodeId,
    endpoint: &Endpoint,
    aliases: &Aliases,
) -> Result<(), ApiError> {
    // The check takes the endpoint in the form that peers receive. Addresses and state are placeholders.
    let row = EndpointRow {
        vni: endpoint.vni,
        v4: None,
        v6: None,
        mac: Mac([0; 6]),
        service: endpoint.service.clone(),
        slot: endpoint.slot,
        state: EndpointState::Ready,
        listening: Vec::new(),
        ipv4_only: false,
        ipv4_ports: Default::default(),
        awaits_ack: false,
        probe_key: None,
        namespace_fault: None,
        unlisted_ports: Vec::new(),
        has_bound_target: false,
        is_beside_gateway: false,
        has_served: false,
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
    /// Names something on this node for which a worker needs the access `operate`, if there is any.
    pub fn find_need_for_operate(&self) -> Option<String> {
        if self.tasks.runners().has_other_than_netd_run() {
            return Some("another runner".to_owned());
        }

        let mut confining = (*self.intent()).clone();
        confining.fields.cluster.worker_access = Some(CallerRole::Read);
        let names = NameCheck::default();
        self.endpoints().all().iter().find_map(|(id, endpoint)| {
            if endpoint.runner.is_some() {
                Some("another runner".to_owned())
            } else if endpoint.attachment.is_some() {
                Some("containers that were attached by CNI".to_owned())
            } else if endpoint.service.is_some() && endpoint.slot.is_none() {
                Some("backends that were attached by hand".to_owned())
            } else {
                let refusal = check_aliases(&confining, &names, self.me, endpoint, &endpoint.extras.aliases).err();
                refusal.map(|_| format!("the endpoint {id}, with a name that a confined worker may not announce"))
            }
        })
    }

    /// Lists the host name, backends and aliases that this node announces, and that its peers ignore.
    pub(crate) fn confinement_problems(&self) -> Vec<Problem> {
        let intent = self.intent();
        if !intent.is_confined(self.me) {
            return Vec::new();
        }
        let Some(node) = intent.nodes.get(&self.me) else {
            return Vec::new();
        };

        let mut problems = Vec::new();
        if node.hostname != self.hostname {
            let refusal = refusal(&intent, self.me, &format!("change its name to {}", self.hostname));
            problems.push(refusal.explain().caused_by(Cause::Membership));
        }

        let names = NameCheck::default();
        for (id, endpoint) in self.endpoints().all() {
            if endpoint.draining {
                continue;
            }
            let checked = match (&endpoint.service, endpoint.slot) {
                (Some(service), None) => Err(backend_refusal(&intent, self.me, service)),
                _ if endpoint.extras.aliases.names().is_empty() => continue,
                _ => check_aliases(&intent, &names, self.me, endpoint, &endpoint.extras.aliases),
            };
            if let Err(refusal) = checked {
                problems.push(refusal.explain().of_endpoint(id).caused_by(Cause::Membership));
            }
        }
        problems
    }
}
