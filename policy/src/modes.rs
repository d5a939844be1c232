//! The modes in effect for an endpoint.

use model::{
    Intent, Name, Release, ServiceSpec,
    api::PolicyModes,
    spec::PolicyMode::{self, Enforce, Off},
};

use crate::labels;

/// The first release that enforces.
pub const RELEASE: Release = Release(0, 4);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Modes {
    pub inward: PolicyMode,
    pub outward: PolicyMode,
}

impl Modes {
    pub const OFF: Modes = Modes {
        inward: Off,
        outward: Off,
    };

    pub fn enforce(self) -> bool {
        self.inward == Enforce || self.outward == Enforce
    }
}

/// The modes that a service names itself.
pub fn of_service(spec: &ServiceSpec) -> PolicyModes {
    let labelled = labels::modes(spec).unwrap_or_default();
    PolicyModes {
        policy_in: spec.fields.policy_in.or(labelled.policy_in),
        policy_out: spec.fields.policy_out.or(labelled.policy_out),
    }
}

pub fn of_network(intent: &Intent, name: &Name) -> PolicyModes {
    intent
        .fields
        .networks
        .get(name)
        .map_or_else(PolicyModes::default, |fields| PolicyModes {
            policy_in: fields.policy_in,
            policy_out: fields.policy_out,
        })
}

pub fn is_on(modes: &PolicyModes) -> bool {
    modes.policy_in.max(modes.policy_out) > Some(Off)
}

/// `beside` has the networks of the other endpoints in its namespace. A task's way out is the strictest of them.
pub fn of_endpoint(intent: &Intent, service: Option<&Name>, network: &Name, beside: &[&Name]) -> Modes {
    // Release 0.3 stores any label, and its nodes enforce none.
    if model::format::of(intent) < RELEASE {
        return Modes::OFF;
    }
    let service = service.and_then(|name| intent.services.get(name));
    let own = service.map(|service| of_service(&service.spec)).unwrap_or_default();
    let networks = service
        .into_iter()
        .flat_map(|service| &service.spec.networks)
        .chain(beside.iter().copied())
        .chain([network]);
    Modes {
        inward: own.policy_in.or(of_network(intent, network).policy_in).unwrap_or(Off),
        outward: own
            .policy_out
            .or(networks.filter_map(|name| of_network(intent, name).policy_out).max())
            .unwrap_or(Off),
    }
}

/// Whether some endpoint of the network may have a mode.
pub fn are_used_on(intent: &Intent, network: &Name) -> bool {
    let mut services = intent
        .services
        .iter()
        .filter(|(_, service)| service.spec.networks.contains(network));
    is_on(&of_network(intent, network))
        || services.any(|(name, _)| of_endpoint(intent, Some(name), network, &[]) != Modes::OFF)
}

pub fn are_used(intent: &Intent) -> bool {
    intent
        .fields
        .networks
        .keys()
        .any(|name| is_on(&of_network(intent, name)))
        || intent
            .services
            .values()
            .any(|service| is_on(&of_service(&service.spec)))
}

/// Each network or service and direction whose traffic is counted.
pub fn watched(intent: &Intent) -> std::collections::BTreeSet<String> {
    let networks = intent
        .fields
        .networks
        .keys()
        .map(|name| ("network", name, of_network(intent, name)));
    let all = networks.chain(
        intent
            .services
            .iter()
            .map(|(name, service)| ("service", name, of_service(&service.spec))),
    );
    let ways = all.flat_map(|(kind, name, modes)| {
        [
            (kind, name, "in", modes.policy_in),
            (kind, name, "out", modes.policy_out),
        ]
    });
    ways.filter(|(.., mode)| *mode > Some(Off))
        .map(|(kind, name, way, _)| format!("{kind} {name} {way}"))
        .collect()
}
