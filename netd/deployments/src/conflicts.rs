//! Finds the conflicts that only the result of a whole deployment shows.
//!
//! The leader admits single requests, and must allow the states between them: two services may share a route while it
//! moves, and a stack's service may name a gateway that is yet to come. Neither may remain at the end.

use std::collections::BTreeMap;

use model::{
    ApiError, Code, Intent, Name, Proto, STACK_LABEL, ServiceSpec,
    egress::{UnfitGateway, check_gateway, gateway_of, resolve_gateway_in_stack},
    https::{self, PROXY},
    spec::PortList,
};

/// A service and its specification.
pub type NamedSpec<'a> = (&'a Name, &'a ServiceSpec);

/// Fills in the routes that the leader makes of the labels, and the full name of a newly chosen gateway.
///
/// `exists` says whether the cluster or the deployment has a service.
pub fn complete_spec(
    spec: &mut ServiceSpec,
    stored: Option<&ServiceSpec>,
    exists: impl Fn(&Name) -> bool,
) -> Result<(), ApiError> {
    let empty = ServiceSpec::default();
    let previous = stored.unwrap_or(&empty);
    if previous.egress != spec.egress {
        resolve_gateway_in_stack(spec, exists);
    }

    if https::has_dormant_labels(spec, previous) {
        // Stored labels may never have been checked, so a service may have one that netd has made no route of.
        // Such a label must not block the deployment. Its admission decides about it.
        return Ok(());
    }
    https::follow_labels(spec, previous)
}

/// Fails if a deployment would leave a service without its gateway, a route with two services, or a successor without
/// the guards of its predecessor.
///
/// The deployment removes `pruned`, and stores `written`, whose specifications [`complete_spec`] has completed.
pub fn check_result(before: &Intent, written: &[NamedSpec<'_>], pruned: &[&Name]) -> Result<(), ApiError> {
    let mut untouched = BTreeMap::from_iter(before.services.iter().map(|(name, service)| (name, &service.spec)));
    for name in written.iter().map(|(name, _)| name).chain(pruned) {
        untouched.remove(name);
    }
    let untouched = Vec::from_iter(untouched);

    check_gateways(&untouched, written, pruned)?;
    if written.iter().any(|(_, spec)| https::has_routes(spec)) {
        check_routes(&untouched, written)?;
    }

    crate::guards::admission::admit_deployment(before, written, pruned.iter().copied())?;
    let created = written.iter().filter(|(name, _)| !before.services.contains_key(*name));
    let created = Vec::from_iter(created.map(|(_, spec)| *spec));
    for &name in pruned {
        if let Some(service) = before.services.get(name) {
            crate::guards::renames::check_pruned(name, &service.spec, &created)?;
        }
    }
    Ok(())
}

/// Checks each pair of a user and its gateway of which the deployment changes one.
fn check_gateways(untouched: &[NamedSpec<'_>], written: &[NamedSpec<'_>], pruned: &[&Name]) -> Result<(), ApiError> {
    let result = BTreeMap::from_iter(untouched.iter().chain(written).copied());
    let is_written = |name: &Name| written.iter().any(|(other, _)| *other == name);
    for (&user, &spec) in &result {
        let Some(gateway) = gateway_of(spec) else { continue };
        let is_pruned = pruned.contains(&gateway);
        if !is_written(user) && !is_written(gateway) && !is_pruned {
            continue;
        }
        if let Err(why) = check_gateway(user, spec, |name| result.get(name).copied()) {
            return Err(unfit_gateway_error(user, gateway, &why, is_pruned));
        }
    }
    Ok(())
}

fn unfit_gateway_error(user: &Name, gateway: &Name, why: &UnfitGateway, is_pruned: bool) -> ApiError {
    if is_pruned {
        let message = format!("{gateway} is the way out of {user}, so --prune cannot remove it");
        return ApiError::new(Code::Conflict, message, "keep it in the file, or change the way out");
    }
    let hint = match why {
        UnfitGateway::Missing => "give netd.egress a service of the file, another gateway, or an address",
        UnfitGateway::NotMarked => "give the gateway the label netd.gateway: \"true\"",
        UnfitGateway::NoSharedNetwork => "list one network under both services",
        UnfitGateway::Circle(_) => "give the last gateway an address as its netd.egress, or none",
    };
    let message = format!("{gateway} cannot be the way out of {user}, because {why}");
    ApiError::new(Code::Invalid, message, hint)
}

/// Fails if two services have one route, or one blocks a port of the proxy.
///
/// A route that two `untouched` services share, as after another stack's interrupted move, is no conflict of this
/// deployment.
fn check_routes(untouched: &[NamedSpec<'_>], written: &[NamedSpec<'_>]) -> Result<(), ApiError> {
    let services = [untouched, written].concat();
    // An existing proxy has its ports already, and the log refuses them to any other service.
    let has_proxy = services.iter().any(|(service, _)| service.as_str() == PROXY);
    for (service, spec) in &services {
        if !has_proxy && let Some(port) = conflicting_proxy_port(spec) {
            let message = format!("HTTPS needs port {port}, which the service {service} publishes");
            return Err(ApiError::new(Code::Conflict, message, "take that port from it"));
        }
    }

    let mut holders = BTreeMap::new();
    for holder @ (_, spec) in untouched {
        holders.extend(https::routes_of(spec).into_keys().map(|key| (key, holder)));
    }
    for taker @ (service, spec) in written {
        for key in https::routes_of(spec).into_keys() {
            let Some((holder, holder_spec)) = holders.insert(key.clone(), taker) else {
                continue;
            };
            let hint = if holder_spec.labels.get(STACK_LABEL) == spec.labels.get(STACK_LABEL) {
                "take the name from one of them, or add --prune if you have renamed it".to_owned()
            } else {
                format!("first take the name from {holder}, which is not in this stack")
            };
            let message = format!("service {service}: https://{key} leads to the service {holder}");
            return Err(ApiError::new(Code::Conflict, message, hint));
        }
    }
    Ok(())
}

/// Returns port 80 or 443 if `spec` publishes it, and so keeps it from the proxy.
pub fn conflicting_proxy_port(spec: &ServiceSpec) -> Option<u16> {
    let ports = PortList::of(spec);
    [80, 443].into_iter().find(|port| {
        ports
            .places()
            .any(|range| range.proto == Proto::Tcp && (range.first..=range.last).contains(port))
    })
}
