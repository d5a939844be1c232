//! Determines the policy modes of an endpoint, a task's interface on one network.
//!
//! A mode says what happens to a connection that no rule allows: `off` ignores it, `audit` counts it, and `enforce`
//! denies it. Modes are ordered by strictness. A service's own mode overrides those of its networks.

use std::collections::BTreeSet;

use model::{
    Intent, Name, ServiceSpec,
    api::PolicyModes,
    spec::PolicyMode::{self, Enforce, Off},
};

use crate::labels;

/// The modes in effect for incoming and for outgoing connections.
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

    /// Whether either direction is enforced.
    pub fn any_enforced(self) -> bool {
        self.inward == Enforce || self.outward == Enforce
    }
}

/// The modes that a service sets itself. A flag overrides the label, and invalid labels count as absent.
pub fn of_service(spec: &ServiceSpec) -> PolicyModes {
    let labelled = labels::parse_modes(spec).unwrap_or_default();
    PolicyModes {
        policy_in: spec.policy_in.or(labelled.policy_in),
        policy_out: spec.policy_out.or(labelled.policy_out),
    }
}

/// The modes that a network sets for its endpoints.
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

/// Whether either direction is set to `audit` or `enforce`.
pub fn is_on(modes: &PolicyModes) -> bool {
    modes.policy_in.max(modes.policy_out) > Some(Off)
}

/// The modes in effect for an endpoint on `network`. `other_networks` are those of the other endpoints in its
/// namespace.
///
/// Unless the service sets them, the inward mode is that of `network`, and the outward mode is the strictest among
/// all networks of the task.
pub fn of_endpoint(intent: &Intent, service: Option<&Name>, network: &Name, other_networks: &[&Name]) -> Modes {
    let service = service.and_then(|name| intent.services.get(name));
    of_task(intent, service.map(|service| &service.spec), network, other_networks)
}

/// Like [`of_endpoint`], for a specification that need not be stored.
pub(crate) fn of_task(intent: &Intent, spec: Option<&ServiceSpec>, network: &Name, other_networks: &[&Name]) -> Modes {
    let own = spec.map(of_service).unwrap_or_default();
    let networks = spec
        .into_iter()
        .flat_map(|spec| &spec.networks)
        .chain(other_networks.iter().copied())
        .chain([network]);
    let strictest_out = networks.filter_map(|name| of_network(intent, name).policy_out).max();

    Modes {
        inward: own.policy_in.or(of_network(intent, network).policy_in).unwrap_or(Off),
        outward: own.policy_out.or(strictest_out).unwrap_or(Off),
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

/// Whether any network or service of the cluster has a mode other than `off`.
pub fn are_used(intent: &Intent) -> bool {
    let mut networks = intent.fields.networks.keys();
    let mut services = intent.services.values();
    networks.any(|name| is_on(&of_network(intent, name))) || services.any(|service| is_on(&of_service(&service.spec)))
}

/// Lists each network or service and direction whose traffic is counted, in the form `service db in`.
pub fn watched(intent: &Intent) -> BTreeSet<String> {
    let mut watched = BTreeSet::new();
    for name in intent.fields.networks.keys() {
        add_watched(&mut watched, "network", name, &of_network(intent, name));
    }
    for (name, service) in &intent.services {
        add_watched(&mut watched, "service", name, &of_service(&service.spec));
    }
    watched
}

fn add_watched(watched: &mut BTreeSet<String>, kind: &str, name: &Name, modes: &PolicyModes) {
    if modes.policy_in > Some(Off) {
        watched.insert(format!("{kind} {name} in"));
    }
    if modes.policy_out > Some(Off) {
        watched.insert(format!("{kind} {name} out"));
    }
}
