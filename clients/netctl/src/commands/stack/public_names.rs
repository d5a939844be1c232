//! Checks the public HTTPS names in a deployment's plan.
//!
//! A label of a service routes such a name to it, through netd's proxy on ports 80 and 443. Each name leads
//! to one service, but like a port it may pass to another within a deployment.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code, Name, Proto, STACK_LABEL, ServiceSpec,
    api::ServiceInfo,
    https::{self, PROXY, RouteKey},
    spec::{HttpsRouteSpec, PortList},
};
use netd_util::shell::quote_words;
use serde_json::json;

use crate::CommandResult;

type NamedSpec<'a> = (&'a Name, &'a ServiceSpec);

/// Fills in the routes that netd will make of the labels.
pub(super) fn add_routes_from_labels(spec: &mut ServiceSpec, stored: Option<&ServiceInfo>) -> CommandResult {
    let empty = ServiceSpec::default();
    let previous = stored.map_or(&empty, |info| &info.service.spec);
    if https::has_dormant_labels(spec, previous) {
        // Release 0.3 stored these labels unchecked, so a service may have one that netd has made no route of.
        // Such a label must not block the deployment. netd alone decides about it.
        return Ok(());
    }
    https::follow_labels(spec, previous)
}

/// Fails if the password or certificate of a route is in a secret that neither the cluster nor the file has.
pub(super) fn check_secrets_exist(stack: &str, spec: &ServiceSpec, exists: impl Fn(&str) -> bool) -> CommandResult {
    for (key, route) in https::routes_of(spec) {
        for (content, secret) in [("passwords", route.password), ("certificate", route.certificate)] {
            let Some(secret) = secret.filter(|secret| !exists(secret)) else {
                continue;
            };
            let full_name = format!("{stack}_{secret}");
            if exists(&full_name) {
                let message = format!("https://{key}: there is no secret {secret}, but the stack has {full_name}");
                return Err(ApiError::new(
                    Code::Invalid,
                    message,
                    format!("use the name {full_name}"),
                ));
            }
            // The name is left out, since the user may have typed a password in its place.
            let message = format!("https://{key}: there is no secret with the name that is given for its {content}");
            return Err(ApiError::new(
                Code::Invalid,
                message,
                "netctl secret ls\nnetctl secret create NAME FILE",
            ));
        }
    }
    Ok(())
}

/// Returns port 80 or 443 if `spec` publishes it, and so keeps it from the proxy.
pub(super) fn conflicting_proxy_port(spec: &ServiceSpec) -> Option<u16> {
    let ports = PortList::of(spec);
    [80, 443].into_iter().find(|port| {
        ports
            .places()
            .any(|range| range.proto == Proto::Tcp && (range.first..=range.last).contains(port))
    })
}

/// Whether `holder` has one of the names of `taker`, or a port that the proxy needs to serve them.
pub(super) fn is_blocked_by(taker: &ServiceSpec, holder: &ServiceSpec) -> bool {
    shares_route(taker, holder) || (https::has_routes(taker) && conflicting_proxy_port(holder).is_some())
}

pub(super) fn shares_route(taker: &ServiceSpec, holder: &ServiceSpec) -> bool {
    let wanted = https::routes_of(taker);
    https::routes_of(holder).keys().any(|key| wanted.contains_key(key))
}

/// Removes the names from a spec that is about to be previewed, if another service still blocks one of
/// them.
///
/// The leader would judge them by the cluster before the deployment. [`check_conflicts`] judges them instead.
pub(super) fn remove_contested_names(name: &Name, spec: &mut ServiceSpec, services: &[ServiceInfo]) {
    let mut routed = spec.clone();
    // An invalid label is ignored here, since the leader reports it.
    for (key, route) in https::routes_from_labels(spec).unwrap_or_default() {
        https::set_route(&mut routed, &key, route);
    }

    let mut others = services
        .iter()
        .filter(|info| info.name != *name && info.name.as_str() != PROXY);
    if others.any(|info| is_blocked_by(&routed, &info.service.spec)) {
        let is_unrelated = |key: &String, _: &mut String| !key.to_ascii_lowercase().starts_with(https::LABEL);
        spec.labels.retain(is_unrelated);
        spec.run_mut().container_labels.retain(is_unrelated);
        spec.fields.https.clear();
        spec.fields.https_routes.clear();
    }
}

/// Fails if two services have one name, or one blocks a port of the proxy.
///
/// Call it only if the plan has a public name, and so needs the proxy. A route that two `untouched` services share, as
/// after another stack's interrupted move, is no conflict of this deployment.
pub(super) fn check_conflicts(untouched: &[NamedSpec<'_>], planned: &[NamedSpec<'_>]) -> CommandResult {
    let services = [untouched, planned].concat();
    // An existing proxy has its ports already, and the plan's check of published ports guards them.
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
    for taker @ (service, spec) in planned {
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

/// Returns a note for each route that `publish` has given to one of the `pruned` services, and that none of the `kept`
/// ones takes over.
pub(super) fn note_lost_routes(pruned: &[&ServiceInfo], kept: &[&ServiceSpec]) -> Vec<String> {
    let kept_routes = BTreeSet::from_iter(kept.iter().flat_map(|spec| https::routes_of(spec).into_keys()));
    let mut notes = Vec::new();
    for info in pruned {
        // An allow list belongs to the service, so `publish` does not bring it along.
        let subnets = Vec::from_iter(info.service.spec.traffic.allow_from.iter().map(ToString::to_string));
        let mut first_commands = Vec::new();
        if !subnets.is_empty() {
            first_commands.push(format!(
                "netctl service update SERVICE --allow-from {}",
                subnets.join(",")
            ));
        }

        let labelled = https::routes_from_labels(&info.service.spec).unwrap_or_default();
        for (key, route) in https::routes_of(&info.service.spec) {
            if !labelled.contains_key(&key) && !kept_routes.contains(&key) {
                let publish = format!("netctl service publish SERVICE {}", publish_arguments(&key, &route));
                notes.push(format!(
                    "https://{key} is removed with the service {}; to keep it: {}",
                    info.name,
                    [&first_commands[..], &[publish]].concat().join(" && ")
                ));
            }
        }
    }
    notes
}

/// Returns the arguments with which `netctl service publish SERVICE` makes this route, with all its options.
fn publish_arguments(key: &RouteKey, route: &HttpsRouteSpec) -> String {
    let port = route.port.map(|port| format!("={port}")).unwrap_or_default();
    let mut words = vec![format!("https://{key}{port}")];
    if route.strip_prefix {
        words.push("--strip-prefix".to_owned());
    }

    // The flags take the values that the API's fields have.
    let fields = json!(route);
    for (field, flag) in [
        ("redirect", "--redirect"),
        ("password", "--password-secret"),
        ("upstream", "--upstream"),
        ("certificate", "--certificate"),
        ("challenge", "--challenge"),
    ] {
        if let Some(value) = fields[field].as_str() {
            words.extend([flag.to_owned(), value.to_owned()]);
        }
    }
    for (name, value) in &route.headers {
        words.extend(["--header".to_owned(), format!("{name}: {value}")]);
    }
    quote_words(&words)
}

#[cfg(test)]
mod tests {
    use model::intent::Service;
    use serde_json::Value;

    use super::*;

    fn spec_with(routes: Value) -> ServiceSpec {
        serde_json::from_value(json!({"https_routes": routes})).unwrap()
    }

    fn deployed(name: &str, spec: ServiceSpec) -> ServiceInfo {
        ServiceInfo {
            name: name.parse().unwrap(),
            service: Service {
                spec,
                ..Service::default()
            },
            meta: model::Meta::default(),
        }
    }

    #[test]
    fn the_interrupted_move_of_another_stack_is_no_conflict() {
        let names: [Name; 2] = ["old", "new"].map(|name| name.parse().unwrap());
        let spec = spec_with(json!({"a.test": {"port": 80}}));
        let services = [(&names[0], &spec), (&names[1], &spec)];

        assert!(check_conflicts(&services, &[]).is_ok());
        assert!(check_conflicts(&services[..1], &services[1..]).is_err());
    }

    #[test]
    fn a_pruned_service_names_the_published_routes_that_go_with_it() {
        let guarded = json!({"port": 81, "password": "staff", "upstream": "h2c", "headers": {"X-A": "1"}});
        let old = deployed("old", spec_with(json!({"a.test": {"port": 80}, "b.test": guarded})));

        let notes = note_lost_routes(&[&old], &[&spec_with(json!({"a.test": {"port": 80}}))]);
        let command = "publish SERVICE https://b.test=81 --password-secret staff --upstream h2c --header 'X-A: 1'";
        assert!(matches!(&notes[..], [note] if note.ends_with(command)), "{notes:?}");
    }

    #[test]
    fn the_note_on_a_lost_route_restores_its_allow_list_first() {
        let mut spec = spec_with(json!({"a.test": {"port": 80}}));
        spec.traffic.allow_from.insert("192.0.2.0/24".parse().unwrap());

        let notes = note_lost_routes(&[&deployed("old", spec)], &[]);
        let commands = "update SERVICE --allow-from 192.0.2.0/24 && netctl service publish SERVICE https://a.test=80";
        assert!(matches!(&notes[..], [note] if note.ends_with(commands)), "{notes:?}");
    }
}
