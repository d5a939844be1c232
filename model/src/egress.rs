//! The rules for a service whose way out is a gateway.
//!
//! The leader applies them to each change of one service, and netctl to the result of a whole deployment.

use std::fmt;

use crate::{Name, STACK_LABEL, ServiceSpec, spec::Egress};

/// The label that stands for `--egress` in stack files.
pub const LABEL: &str = "netd.egress";
/// The `reason` of an error about a service whose gateway or networks do not give it the way out that it has chosen.
pub const NO_WAY_OUT: &str = "no_way_out";

/// The start of each problem in a node's status that concerns the way out of `service`. The cause follows it.
pub fn closed_way_prefix(service: &Name) -> String {
    format!("the connections of {service} to the outside are refused: ")
}

/// The command that gives a service the default way out again.
///
/// It removes the service's label too, which the next `docker service update` would otherwise apply anew.
pub fn reset_command(name: &Name, spec: &ServiceSpec) -> String {
    let mut command = format!("netctl service update {name} --egress none");
    if spec.labels.contains_key(LABEL) {
        command += &format!(" --label-rm {LABEL}");
    }
    if spec.run().container_labels.contains_key(LABEL) {
        command += &format!(" --container-label-rm {LABEL}");
    }
    command
}

/// The gateway that a service has chosen with `--egress`, if it has chosen one.
pub fn gateway_of(spec: &ServiceSpec) -> Option<&Name> {
    spec.egress.as_ref()?.gateway()
}

/// Lets a service of a stack name its gateway as the file does. `vpn` in the stack `shop` becomes `shop_vpn`, unless
/// only a service `vpn` exists.
pub fn resolve_gateway_in_stack(spec: &mut ServiceSpec, exists: impl Fn(&Name) -> bool) {
    let Some(prefix) = stack_prefix(spec) else {
        return;
    };
    let Some(Egress::Gateway(gateway)) = &mut spec.egress else {
        return;
    };
    let Ok(in_stack) = format!("{prefix}{gateway}").parse::<Name>() else {
        return;
    };

    let is_meant_as_written = exists(gateway) || gateway.as_str().starts_with(&prefix);
    if exists(&in_stack) || !is_meant_as_written {
        *gateway = in_stack;
    }
}

/// Whether `service` has the name of a service in the stack to which `spec` belongs.
pub fn is_in_stack_of(service: &Name, spec: &ServiceSpec) -> bool {
    stack_prefix(spec).is_some_and(|prefix| service.as_str().starts_with(&prefix))
}

fn stack_prefix(spec: &ServiceSpec) -> Option<String> {
    let stack = spec.labels.get(STACK_LABEL)?;
    Some(format!("{}_", stack.to_ascii_lowercase()))
}

/// Why a service cannot be the way out of another. The text completes "A cannot be the way out of B, because ...".
#[derive(Debug, PartialEq, Eq)]
pub enum UnfitGateway {
    Missing,
    NotMarked,
    NoSharedNetwork,
    /// The services that packets would pass, from the user up to the first one that repeats.
    Circle(Vec<Name>),
}

impl fmt::Display for UnfitGateway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UnfitGateway::Missing => f.write_str("there is no such service"),
            UnfitGateway::NotMarked => f.write_str("it is not marked as a gateway"),
            UnfitGateway::NoSharedNetwork => f.write_str("they share no network"),
            UnfitGateway::Circle(path) => {
                let path: Vec<&str> = path.iter().map(Name::as_str).collect();
                write!(f, "the gateways would form a circle: {}", path.join(" -> "))
            }
        }
    }
}

/// Checks the gateway of the service `name`, if its `spec` has one. `find` returns the other services.
pub fn check_gateway<'a>(
    name: &'a Name,
    spec: &'a ServiceSpec,
    find: impl Fn(&Name) -> Option<&'a ServiceSpec>,
) -> Result<(), UnfitGateway> {
    let Some(gateway) = gateway_of(spec) else {
        return Ok(());
    };

    let mut path = vec![name.clone()];
    let mut next = Some(gateway);
    while let Some(service) = next {
        let is_seen = path.contains(service);
        path.push(service.clone());
        if is_seen {
            return Err(UnfitGateway::Circle(path));
        }
        next = find(service).and_then(gateway_of);
    }

    check_pair(spec, find(gateway).ok_or(UnfitGateway::Missing)?)
}

/// Checks that `gateway` can forward the packets of `user`.
pub fn check_pair(user: &ServiceSpec, gateway: &ServiceSpec) -> Result<(), UnfitGateway> {
    if !gateway.gateway {
        return Err(UnfitGateway::NotMarked);
    }
    if !user.networks.iter().any(|network| gateway.networks.contains(network)) {
        return Err(UnfitGateway::NoSharedNetwork);
    }
    Ok(())
}
