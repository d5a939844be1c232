//! Compares the public HTTPS names of the services in a deployment's plan.
//!
//! A label of a service routes such a name to it, through netd's proxy on ports 80 and 443. Each name leads
//! to one service, but like a port it may pass to another within a deployment.

use std::collections::BTreeSet;

use model::{
    ServiceSpec,
    api::ServiceInfo,
    https::{self, RouteKey},
    spec::HttpsRouteSpec,
};
use netd_deployments::conflicts::conflicting_proxy_port;
use netd_util::shell::{Word, quote_words};
use serde_json::json;

/// Whether `holder` has one of the names of `taker`, or a port that the proxy needs to serve them.
pub(super) fn is_blocked_by(taker: &ServiceSpec, holder: &ServiceSpec) -> bool {
    shares_route(taker, holder) || (https::has_routes(taker) && conflicting_proxy_port(holder).is_some())
}

pub(super) fn shares_route(taker: &ServiceSpec, holder: &ServiceSpec) -> bool {
    let wanted = https::routes_of(taker);
    https::routes_of(holder).keys().any(|key| wanted.contains_key(key))
}

/// Returns a note for each route that `publish` has given to one of the `pruned` services, and that none of the `kept`
/// ones takes over.
pub(super) fn note_lost_routes(pruned: &[&ServiceInfo], kept: &[&ServiceSpec]) -> Vec<String> {
    let kept_routes = BTreeSet::from_iter(kept.iter().flat_map(|spec| https::routes_of(spec).into_keys()));
    let mut notes = Vec::new();
    for info in pruned {
        // An allow list belongs to the service, so `publish` does not bring it along.
        let subnets = Vec::from_iter(info.service.spec.allow_from.iter().map(ToString::to_string));
        let mut first_commands = Vec::new();
        if !subnets.is_empty() {
            first_commands.push(format!(
                "netctl service update SERVICE --allow-from {}",
                Word(subnets.join(","))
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
        spec.allow_from.insert("192.0.2.0/24".parse().unwrap());

        let notes = note_lost_routes(&[&deployed("old", spec)], &[]);
        let commands = "update SERVICE --allow-from 192.0.2.0/24 && netctl service publish SERVICE https://a.test=80";
        assert!(matches!(&notes[..], [note] if note.ends_with(commands)), "{notes:?}");
    }
}
