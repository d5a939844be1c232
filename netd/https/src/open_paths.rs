//! Finds the routes that admit everybody, although they lie below a route with a password or an allow list.
//!
//! A route inherits no guard. That surprises a user who has put a password on `shop.example.com`, while another route
//! serves `shop.example.com/api`. It can also be meant, as for a webhook, so netd only warns.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use model::{
    Intent, Name, ServiceSpec, hint,
    https::{RouteKey, has_routes},
};

use crate::moves::{self, Claim};

/// Returns a warning with a hint for each such route.
pub(crate) fn find_warnings(intent: &Intent) -> BTreeMap<RouteKey, String> {
    let mut served = BTreeMap::new();
    for claim in moves::ranked_claims(intent) {
        served.entry(claim.key.clone()).or_insert(claim);
    }
    let mut guarded = Vec::from_iter(
        served
            .values()
            .filter_map(|claim| Some((&claim.key, name_guard(intent, claim)?))),
    );
    guarded.sort_by_key(|(key, _)| key.precedence());

    let mut warnings = BTreeMap::new();
    for (key, claim) in served.iter().filter(|(_, claim)| is_open_path(intent, claim)) {
        // A name with a route for all paths is a site of its own, to which no wildcard applies.
        let is_own_site = served.contains_key(&RouteKey::from_stored(&key.name));
        let nearest = guarded
            .iter()
            .find(|(above, _)| above.covers(&key.name, &key.path) && (above.name == key.name || !is_own_site));
        let Some((above, guard)) = nearest else { continue };

        let message = format!("https://{key} is open to everybody: the {guard} of https://{above} does not guard it");
        let advice = format!(
            "give it its own {guard}, or if it is meant to be open, give {} the allow list 0.0.0.0/0,::/0",
            claim.service
        );
        warnings.insert(key.clone(), hint::inline(&message, &advice));
    }
    warnings
}

/// Returns the warnings that arise if the service `name` gets `spec`. They may concern routes of other services.
pub fn warnings_for_change(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Vec<String> {
    let had_routes = intent.services.get(name).is_some_and(|stored| has_routes(&stored.spec));
    if !had_routes && !has_routes(spec) {
        return Vec::new();
    }

    let mut next = intent.clone();
    next.services.or_default(name.clone()).spec = spec.clone();

    let known = find_warnings(intent);
    let mut warnings = find_warnings(&next);
    warnings.retain(|key, warning| known.get(key) != Some(warning));
    warnings.into_values().collect()
}

/// Whether a service has an allow list that admits neither all of IPv4 nor all of IPv6.
pub(crate) fn limits_clients(intent: &Intent, service: &Name) -> bool {
    allow_list(intent, service).is_some_and(|list| list.iter().all(|prefix| prefix.prefix_len() > 0))
}

fn allow_list<'a>(intent: &'a Intent, service: &Name) -> Option<&'a BTreeSet<IpNet>> {
    let list = &intent.services.get(service)?.spec.traffic.allow_from;
    (!list.is_empty()).then_some(list)
}

fn name_guard(intent: &Intent, claim: &Claim<'_>) -> Option<&'static str> {
    if claim.route.password.is_some() {
        return Some("password");
    }
    limits_clients(intent, claim.service).then_some("allow list")
}

/// A redirect leads to no task. Any allow list shows that the user has chosen the clients, even one that admits all.
fn is_open_path(intent: &Intent, claim: &Claim<'_>) -> bool {
    !claim.key.path.is_empty()
        && claim.route.redirect.is_none()
        && claim.route.password.is_none()
        && allow_list(intent, claim.service).is_none()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Reads a service with one route, as `ROUTE KIND`.
    fn parse_spec(text: &str) -> ServiceSpec {
        let (key, kind) = text.split_once(' ').unwrap();
        let route = match kind {
            "password" => json!({"port": 80, "password": "staff"}),
            "redirect" => json!({"redirect": "https://other.test"}),
            _ => json!({"port": 80}),
        };
        let mut spec: ServiceSpec =
            serde_json::from_value(json!({"networks": ["app"], "https_routes": {key: route}})).unwrap();
        spec.traffic.allow_from = kind.split(',').filter_map(|prefix| prefix.parse().ok()).collect();
        spec
    }

    #[test]
    fn the_change_that_leaves_a_path_open_below_a_guard_gets_a_warning() {
        for (stored, added, expected) in [
            (&["a.test password"][..], "a.test/api open", 1),
            (&["a.test 192.0.2.0/24"], "a.test/api open", 1),
            (&["a.test/api open", "a.test/api/v1 open"], "a.test password", 2),
            (&["*.a.test password"], "b.a.test/api open", 1),
            (&["*.a.test password"], "b.a.test open", 0),
            (&["*.a.test password", "b.a.test open"], "b.a.test/api open", 0),
            (&["a.test/api password"], "a.test/apiary open", 0),
            (&["a.test password"], "b.test/api open", 0),
            (&["a.test password"], "a.test/api redirect", 0),
            (&["a.test password"], "a.test/api password", 0),
            (&["a.test password"], "a.test/api 0.0.0.0/0,::/0", 0),
            (&["a.test 0.0.0.0/0"], "a.test/api open", 0),
            (&["a.test password", "a.test/api open"], "b.test open", 0),
        ] {
            let mut intent = Intent::default();
            for (index, text) in stored.iter().enumerate() {
                intent.services.or_default(format!("s{index}").parse().unwrap()).spec = parse_spec(text);
            }

            let warnings = warnings_for_change(&intent, &"new".parse().unwrap(), &parse_spec(added));
            assert_eq!(warnings.len(), expected, "{stored:?} and {added}: {warnings:?}");
        }
    }
}
