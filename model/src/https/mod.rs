//! HTTPS routes as users write them, and as services store them.
//!
//! A *route* leads from a public host name, or from a path below it, to a port of a service's tasks or to a redirect.
//! Users set routes with netctl or in labels. A service stores a route with only a port and a certificate in its field
//! `https`, and any other in `https_routes`. The functions here hide that split.

mod key;
mod labels;
pub mod moves;
pub mod options;
pub mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::{ServiceSpec, problem::Problem, spec::HttpsRouteSpec};

pub use key::{RouteKey, parse_name, parse_route};
pub use labels::{
    LABEL, OPTION_LABELS, check_labels, follow_labels, has_dormant_labels, narrow_labels_to_routes, routes_from_labels,
};

/// The name of the proxy's service, of its own network and of its secret.
pub const PROXY: &str = "netd-proxy";

/// The ACME directory of the default CA.
pub const DEFAULT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// The default of the setting `acme-dns-image`: the release of lego that the tests run.
pub const DEFAULT_DNS_IMAGE: &str = "goacme/lego:v4.35.2";
/// The release of Caddy that the tests run. `cluster init` stores it in the setting `https-image`.
pub const DEFAULT_IMAGE: &str = "caddy:2.11.2";
/// The proxy's image in a cluster whose stored state lacks that setting.
pub const IMAGE_WITHOUT_SETTING: &str = "caddy:2.11";
/// The proxy holds the keys of all certificates, so by default it runs only on managers.
pub const DEFAULT_CONSTRAINT: &str = "node.role==manager";

/// The warning for a cluster of several nodes in which only `host` runs the proxy.
pub fn warn_of_single_proxy(host: &str) -> Problem {
    let message = format!("only {host} runs the HTTPS proxy, so every site is down while {host} is");
    let hint = "netctl node promote NODE NODE\n\
                three managers run three proxies, unless the setting https-constraints chooses other nodes";
    Problem::new(message, hint).into_warning()
}

/// Routes by their name and path.
pub type RouteSpecs = BTreeMap<RouteKey, HttpsRouteSpec>;

/// Returns all routes of a service. If both fields have a route, the one with options counts.
pub fn routes_of(spec: &ServiceSpec) -> RouteSpecs {
    let mut routes = RouteSpecs::new();
    for (name, plain) in &spec.https {
        routes.insert(RouteKey::from_stored(name), plain.clone().into());
    }
    for (key, route) in &spec.https_routes {
        routes.insert(RouteKey::from_stored(key), route.clone());
    }
    routes
}

/// Whether a service has any route, be it only a redirect.
pub fn has_routes(spec: &ServiceSpec) -> bool {
    !spec.https.is_empty() || !spec.https_routes.is_empty()
}

/// Returns the TCP ports of a service's tasks to which the proxy connects.
pub fn routed_ports(spec: &ServiceSpec) -> BTreeSet<u16> {
    let of_plain_routes = spec.https.values().map(|route| route.port);
    let of_others = spec.https_routes.values().filter_map(|route| route.port);
    of_plain_routes.chain(of_others).collect()
}

/// Adds or replaces a route, in the older field if that can hold it.
pub fn set_route(spec: &mut ServiceSpec, key: &RouteKey, route: HttpsRouteSpec) {
    remove_route(spec, key);
    if let Some(plain) = route.to_plain().filter(|_| key.path.is_empty()) {
        spec.https.insert(key.to_string(), plain);
    } else {
        spec.https_routes.insert(key.to_string(), route);
    }
}

/// Removes a route, if the service has it.
pub fn remove_route(spec: &mut ServiceSpec, key: &RouteKey) {
    let stored_key = key.to_string();
    spec.https.remove(&stored_key);
    spec.https_routes.remove(&stored_key);
}
