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
use netd_swarm::service::{ALLOW_FROM, has_labelled_allow_list};
use serde_json::json;

use crate::{CommandResult, shell_words};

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

/// Fails if `taker` would serve a route without the password that `publish` has given it on another service.
///
/// That also happens if `taker` succeeds one of the `pruned` services, and a wider route of its own gets the requests.
pub(super) fn check_passwords(
    name: &Name,
    taker: &ServiceSpec,
    deployed: &[ServiceInfo],
    pruned: &[&ServiceInfo],
) -> CommandResult {
    let wanted = https::routes_of(taker);
    for holder in deployed.iter().filter(|holder| holder.name != *name) {
        let is_pruned = pruned.iter().any(|info| info.name == holder.name);
        let is_succeeded = is_pruned && shares_route(taker, &holder.service.spec);
        let labelled = https::routes_from_labels(&holder.service.spec).unwrap_or_default();

        for (key, route) in https::routes_of(&holder.service.spec) {
            let successor = if is_succeeded {
                let covering = wanted.iter().filter(|(wider, _)| wider.covers(&key.name, &key.path));
                covering
                    .min_by_key(|(wider, _)| wider.precedence())
                    .map(|(_, route)| route)
            } else {
                wanted.get(&key)
            };
            let would_be_open = successor.is_some_and(|successor| successor.password.is_none());
            if would_be_open && route.password.is_some() && !labelled.contains_key(&key) {
                return Err(ApiError::new(
                    Code::Conflict,
                    format!(
                        "service {name}: https://{key} has a password on {}, and would lose it",
                        holder.name
                    ),
                    format!("list it in netd.https and add the label netd.https.password.{key}, or first unpublish it"),
                ));
            }
        }
    }
    Ok(())
}

/// Fails if `taker` admits everybody to a route that `--allow-from` has closed on another service.
///
/// A list from a label does not count, since the file itself then says who gets in.
pub(super) fn check_allow_lists(name: &Name, taker: &ServiceSpec, deployed: &[ServiceInfo]) -> CommandResult {
    if !taker.traffic.allow_from.is_empty() {
        return Ok(());
    }

    for holder in deployed.iter().filter(|holder| holder.name != *name) {
        let spec = &holder.service.spec;
        if !spec.traffic.allow_from.is_empty() && !has_labelled_allow_list(spec) && shares_route(taker, spec) {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "service {name} admits everybody, but would take a route from {}, which has an allow list",
                    holder.name
                ),
                format!("add the label {ALLOW_FROM}, or first lift that list with --allow-from all"),
            ));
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
    shell_words::quoted(&words)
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
    fn a_published_route_does_not_lose_its_password_to_a_label() {
        let guarded = json!({"a.test": {"port": 80, "password": "staff"}});
        let services = [deployed("old", spec_with(guarded.clone()))];
        let taker = "new".parse().unwrap();

        assert!(check_passwords(&taker, &spec_with(guarded), &services, &[]).is_ok());
        let refusal = check_passwords(&taker, &spec_with(json!({"a.test": {"port": 80}})), &services, &[]);
        assert!(refusal.unwrap_err().message.contains("has a password on old"));
    }

    #[test]
    fn a_rename_does_not_leave_a_guarded_path_to_a_wider_route() {
        let open = json!({"port": 80});
        let guarded = json!({"port": 80, "password": "staff"});
        let services = [deployed(
            "old",
            spec_with(json!({"a.test": open, "a.test/admin": guarded})),
        )];

        for (routes, is_pruned, is_accepted) in [
            (json!({"a.test": open}), true, false),
            (json!({"a.test": guarded}), true, true),
            (json!({"a.test": open, "a.test/admin": guarded}), true, true),
            (json!({"b.test": open}), true, true),
            // The old service stays, and keeps the path.
            (json!({"a.test": open}), false, true),
        ] {
            let pruned = Vec::from_iter(services.iter().filter(|_| is_pruned));
            let checked = check_passwords(&"new".parse().unwrap(), &spec_with(routes.clone()), &services, &pruned);
            assert_eq!(checked.is_ok(), is_accepted, "{routes}");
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
    fn a_route_does_not_lose_an_allow_list_that_no_label_has_set() {
        let open = spec_with(json!({"a.test": {"port": 80}}));
        let mut closed = open.clone();
        closed.traffic.allow_from.insert("192.0.2.0/24".parse().unwrap());
        let mut labelled = closed.clone();
        labelled.labels.insert(ALLOW_FROM.into(), "192.0.2.0/24".into());
        let mut closed_despite_label = closed.clone();
        closed_despite_label.labels.insert(ALLOW_FROM.into(), "all".into());

        for (holder, taker, is_accepted) in [
            (&closed, &open, false),
            (&closed, &closed, true),
            (&labelled, &open, true),
            (&closed_despite_label, &open, false),
        ] {
            let checked = check_allow_lists(&"new".parse().unwrap(), taker, &[deployed("old", holder.clone())]);
            assert_eq!(checked.is_ok(), is_accepted);
        }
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
